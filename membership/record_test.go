package membership

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// A join request is a runner's only way to influence its record.
func TestJoinRequestWithForgedRecord(t *testing.T) {
	view := cluster.View{Nodes: map[string]cluster.Node{"m": {Name: "m", Address: "10.0.0.1"}}}
	honest := cluster.Node{Name: "r", Address: "10.0.0.2", Kind: cluster.Runner}
	must(t, Admitter{}.validate(view, honest))
	for name, forge := range map[string]func(*cluster.Node){
		"a member's address in IPv6 notation": func(n *cluster.Node) { n.Address = "::ffff:10.0.0.1" },
		"IPv6 in a cluster with IPv4":         func(n *cluster.Node) { n.Address = "fd00::2" },
		"an option of the cluster":            func(n *cluster.Node) { n.Options = cluster.Options{"sync_mode": "async"} },
		"a huge option": func(n *cluster.Node) {
			n.Options = cluster.Options{"consul_raft_multiplier": strings.Repeat("0", 500_000) + "1"}
		},
	} {
		n := honest
		forge(&n)
		if (Admitter{}).validate(view, n) == nil {
			t.Errorf("%s is accepted", name)
		}
	}
}
