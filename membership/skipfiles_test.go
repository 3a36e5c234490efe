package membership

import (
	"context"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

func TestARemovalThatSkipsFilesShowsNoWaitForThem(t *testing.T) {
	m := newMembers(t)
	clients, err := m.dirs["n1"].Clients()
	must(t, err)
	r := Removal{Peers: api.NewMemberClient(m.nodes["n1"].Address, clients)}
	view := cluster.View{Nodes: m.nodes, Leader: cluster.Leader{Node: "n2", Held: true}}
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // so the hand-over fails, and ends the removal
	var shown []string
	err = r.Remove(ctx, view, "n2", func(step string, _ bool, _ error) { shown = append(shown, step) })
	if err == nil || !slices.Equal(slices.Compact(shown), []string{"hand over"}) {
		t.Errorf("steps %q, error %v", shown, err)
	}
}
