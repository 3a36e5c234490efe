package node

import (
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// The first node bootstraps Consul only while it knows no other voter. Otherwise it would found a
// second Consul when it has lost its data.
func TestRecordLearnsTheOtherVoters(t *testing.T) {
	alpha := cluster.Node{Name: "alpha", Address: "10.0.0.1", Kind: cluster.Manager}
	r := Record{Command: "start", Node: alpha}
	view := cluster.View{Info: &cluster.Info{}, Nodes: map[string]cluster.Node{
		"alpha": alpha,
		"beta":  {Name: "beta", Address: "10.0.0.2", Kind: cluster.Runner},
	}}
	expect := func(changed bool, members ...string) {
		t.Helper()
		if got := r.Update(view); got != changed || !slices.Equal(r.Members, members) {
			t.Errorf("changed: %v, members: %q; want %v, %q", got, r.Members, changed, members)
		}
	}
	expect(false)
	view.Nodes["gamma"] = cluster.Node{Name: "gamma", Address: "10.0.0.3", Kind: cluster.Witness}
	expect(true, "10.0.0.3")
	expect(false, "10.0.0.3")
	delete(view.Nodes, "gamma")
	expect(false, "10.0.0.3")
	view.Info.Options = cluster.Options{"sync_mode": "strict"}
	expect(true, "10.0.0.3")
}
