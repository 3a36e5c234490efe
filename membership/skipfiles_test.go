package membership

import (
	"context"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

func TestARemovalThatSkipsFilesShowsNoWaitForThem(t *testing.T) {
	reg, err := registry.Open(registry.Config{Address: "127.0.0.1:1"})
	must(t, err)
	r, view := Removal{Registry: reg, Force: true}, cluster.View{Nodes: newMembers(t).nodes}
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // so the hand-over fails, and ends the removal
	var shown []string
	err = r.Remove(ctx, view, "n2", func(step string, _ bool, _ error) { shown = append(shown, step) })
	if err == nil || !slices.Equal(slices.Compact(shown), []string{"hand over"}) {
		t.Errorf("steps %q, error %v", shown, err)
	}
}
