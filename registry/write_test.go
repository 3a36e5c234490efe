package registry_test

import (
	"errors"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func testRemovalAfterRemoval(t *testing.T, f *fixture) {
	ctx := t.Context()
	f.createCluster(t)
	must(t, f.Store.AddNode(ctx, cluster.Node{Name: "n1", Kind: cluster.Manager}))
	must(t, f.Store.AddNode(ctx, cluster.Node{Name: "n2", Kind: cluster.Witness}))
	needed := errors.New("its vote is needed")
	want(t, f.Store.RemoveNodeIf(ctx, "n1", "op", func(v cluster.View) error {
		if _, member := v.Nodes["n2"]; !member {
			return needed
		}
		return f.Store.RemoveNode(ctx, "n2", "another")
	}), needed)
}
