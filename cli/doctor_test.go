package cli

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestDoctorJudgesPings(t *testing.T) {
	for reached, want := range map[cluster.Tri]string{
		cluster.Yes:     "ok        this host gets an answer when it pings [10.0.0.1]",
		cluster.No:      "warning   this host gets no answer when it pings [10.0.0.1]",
		cluster.Unknown: "",
	} {
		var out strings.Builder
		printFindings(&out, judgePings([]netip.Addr{netip.MustParseAddr("10.0.0.1")}, reached))
		if got, _, _ := strings.Cut(strings.TrimSpace(out.String()), ","); got != want {
			t.Errorf("%v: got %q, want %q", reached, got, want)
		}
	}
}
