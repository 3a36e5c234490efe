package membership

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// A witness can change a record after the command has checked its first view.
func TestRemovalRefusesAForgedRecord(t *testing.T) {
	ctx, reg := t.Context(), registrytest.Start(t, "127.10.9.77").Client()
	must(t, reg.Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))
	must(t, reg.Store.AddNode(ctx, cluster.Node{Name: "a", Address: "example.org/x?", Kind: cluster.Manager}))
	if err := (Removal{Registry: reg}).handOver(ctx, "a"); err == nil || !strings.Contains(err.Error(), "is invalid") {
		t.Errorf("got %v", err)
	}
}
