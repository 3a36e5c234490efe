package membership

import (
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/packaging"
)

// Each call of Enable reloads systemd, and cluster start keeps the database closed meanwhile.
func TestDaemonsAreEnabledTogether(t *testing.T) {
	h := lostHost(t)
	h.Record.Node.Kind = cluster.Manager
	asked := recordUnits(t, h)
	if err := startDaemons(t.Context(), h); err != nil {
		t.Fatal(err)
	}
	got := asked()
	first := slices.IndexFunc(got, func(call string) bool { return !strings.HasPrefix(call, "enable ") })
	for _, u := range packaging.DaemonsOf(cluster.Manager) {
		if u != consulUnit && !(slices.Contains(got[:first], "enable "+u) && slices.Contains(got, "start "+u)) {
			t.Fatalf("%s is not enabled first, and then started: %q", u, got)
		}
	}
}
