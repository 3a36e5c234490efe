package membership

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

// A join request is a runner's only way to influence its record.
func TestJoinRequestWithForgedRecord(t *testing.T) {
	view := cluster.View{Nodes: map[string]cluster.Node{"m": {Name: "m", Address: "10.0.0.1"}}}
	honest := cluster.Node{Name: "r", Address: "10.0.0.2", Kind: cluster.Runner}
	a := Admitter{Address: netip.MustParseAddr("10.0.0.50")}
	must(t, a.validate(view, honest))
	for name, forge := range map[string]func(*cluster.Node){
		"a member's address in IPv6 notation": func(n *cluster.Node) { n.Address = "::ffff:10.0.0.1" },
		"the stable address":                  func(n *cluster.Node) { n.Address = "10.0.0.50" },
		"IPv6 in a cluster with IPv4":         func(n *cluster.Node) { n.Address = "fd00::2" },
		"an option of the cluster":            func(n *cluster.Node) { n.Options = cluster.Options{"sync_mode": "async"} },
		"a huge option": func(n *cluster.Node) {
			n.Options = cluster.Options{"consul_raft_multiplier": strings.Repeat("0", 500_000) + "1"}
		},
	} {
		n := honest
		forge(&n)
		if a.validate(view, n) == nil {
			t.Errorf("%s is accepted", name)
		}
	}
}

// A record may have that address from before it was configured, or from a witness.
func TestNoRenewalForTheStableAddress(t *testing.T) {
	h := &node.Host{Certs: certs.Dir(t.TempDir())}
	h.Config.Address.Prefix = netip.MustParsePrefix("10.0.0.50/24")
	must(t, h.Certs.NewCA("c1"))
	for address, want := range map[string]bool{"10.0.0.2": true, "10.0.0.50": false} {
		csr, err := certs.Dir(t.TempDir()).Request("r", address)
		must(t, err)
		if _, err := SignRenewal(h, cluster.Node{Name: "r", Address: address, Kind: cluster.Runner}, csr); (err == nil) != want {
			t.Errorf("%s: got %v, want signed = %t", address, err, want)
		}
	}
}
