package registry

import (
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
)

func TestIdentify(t *testing.T) {
	view := cluster.View{Nodes: map[string]cluster.Node{
		"m": {Address: "10.0.0.1", Kind: cluster.Manager},
		"w": {Address: "fd00::2", Kind: cluster.Witness},
		"r": {Address: "10.0.0.3", Kind: cluster.Runner},
	}}
	for _, c := range []struct {
		address, gossip, want string
		member                bool
	}{
		{"10.0.0.1:8300", "(unknown)", "m", true},
		{"10.0.0.1:8300", "removed", "m", true},
		{"[fd00::2]:8300", "(unknown)", "w", true},
		{"[fd00::20]:8300", "(unknown)", "fd00::20", false},
		{"10.0.0.3:8300", "(unknown)", "10.0.0.3", false}, // a runner has no server
		{"10.0.0.4:8300", "removed", "removed", false},
		{"10.0.0.4:8300", "m", "10.0.0.4", false},
	} {
		if got := identify(api.RaftServer{Address: c.address, Node: c.gossip}, view); got.Node != c.want || got.Member != c.member {
			t.Errorf("%+v: got %+v", c, got)
		}
	}
}
