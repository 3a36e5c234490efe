package watcher

import (
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// startTrio starts the watcher of node1, and sends it the view. leader is Consul's leader, and
// reaches is what the other nodes answer. The watcher stops when the test ends.
func startTrio(t *testing.T, v cluster.View, leader string, reaches map[string][]string) *fixture {
	b := healthyTrio(t)
	b.network.leader, b.network.reaches = leader, reaches
	t.Cleanup(b.run())
	b.views <- v
	return b
}

// wantTransfers lets time pass, and then checks all transfers since the start.
func (n *network) wantTransfers(t *testing.T, after time.Duration, want ...string) {
	t.Helper()
	time.Sleep(after)
	n.change(func() {
		if !slices.Equal(n.transfers, want) {
			t.Errorf("moved Consul's leader to %v, want %v", n.transfers, want)
		}
	})
}

// node1 becomes active while it is Consul's leader. The leadership moves once, but not in the first
// seconds and not while no other manager answers.
func TestRaftLeaderIsMovedOffTheActive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := startTrio(t, trio(), "node1", nil)
		n := b.network
		n.wantTransfers(t, 20*time.Second) // the leader is on a standby

		v := trio()
		v.Elected = cluster.Assignment{Node: "node1", Epoch: 2}
		v.Leader = cluster.Leader{Node: "node1", Epoch: 2, Held: true}
		n.change(func() { n.peers["node2"] = syscall.ECONNREFUSED })
		b.views <- v
		time.Sleep(5 * time.Second) // a slow promotion, whose writes to Consul must not fail
		v.Leader.Ready = true
		b.views <- v
		n.wantTransfers(t, calmFor-100*time.Millisecond) // in the middle of a failover
		n.wantTransfers(t, 3*time.Second, "node3")       // the only one that answers
		n.wantTransfers(t, time.Minute, "node3")
	})
}

// node3 is Consul's leader and loses the active node2. node1 takes over only if it reaches node2.
func TestRaftLeaderIsTakenFromABrokenLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reaches := map[string][]string{"node3": {"node1", "node2", "node3"}}
		n := startTrio(t, trio(), "node3", reaches).network
		n.wantTransfers(t, 20*time.Second)

		n.change(func() { n.reaches["node3"] = []string{"node1", "node3"} })
		time.Sleep(freshFor)
		n.change(func() { n.peers["node2"] = syscall.EHOSTUNREACH })
		n.wantTransfers(t, time.Minute) // node2 is dead, and a transfer would delay the failover

		n.change(func() { n.peers["node2"] = nil })
		n.wantTransfers(t, linkBrokenFor+freshFor, "node1")
		n.wantTransfers(t, time.Hour, "node1")
	})
}

// The active node1 keeps Consul's leader while the link between the other two is broken.
func TestRaftLeaderAvoidsABrokenLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := trio()
		v.Elected.Node, v.Leader.Node = "node1", "node1"
		reaches := map[string][]string{"node2": {"node1", "node2"}, "node3": {"node1", "node3"}}
		n := startTrio(t, v, "node1", reaches).network
		n.wantTransfers(t, time.Minute)

		n.change(func() { n.reaches["node3"] = []string{"node1", "node2", "node3"} })
		n.wantTransfers(t, freshFor, "node3")
	})
}

// The link between the witness node3 and the active node2 breaks each time that node3 has become
// Consul's leader again. node1 must take over before node2 gives up, after 15 s.
func TestRaftLeaderIsTakenFromAFlappingLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startTrio(t, trioWithWitness("node3"), "node3", nil).network
		moveTo := func(want string, node3Reaches ...string) time.Duration {
			began := time.Now()
			n.change(func() { n.reaches = map[string][]string{"node3": node3Reaches} })
			for moved := false; !moved; time.Sleep(probeEvery) {
				n.change(func() { moved = n.leader == want })
			}
			return time.Since(began)
		}
		for range 5 {
			moveTo("node3", "node1", "node2", "node3")
			if took := moveTo("node1", "node1", "node3"); took > firstBackoff+freshFor {
				t.Errorf("node1 took over after %s", took)
			}
		}
	})
}

// Nobody is active, and node1 is Consul's leader. Only the witness node3 reaches node2, which may
// be the only node that can win an election.
func TestRaftLeaderYieldsToAWitnessWithMoreLinks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := trioWithWitness("node3")
		v.Leader = cluster.Leader{}
		reaches := map[string][]string{"node3": {"node1", "node2", "node3"}}
		n := startTrio(t, v, "node1", reaches).network
		n.wantTransfers(t, time.Minute)

		n.change(func() { n.peers["node2"] = syscall.EHOSTUNREACH })
		time.Sleep(freshFor)
		n.change(func() { n.reaches["node3"] = []string{"node1", "node3"} })
		n.wantTransfers(t, time.Minute) // node2 is dead, and a transfer would delay the failover

		n.change(func() { n.reaches["node3"] = []string{"node1", "node2", "node3"} })
		n.wantTransfers(t, linkBrokenFor+freshFor, "node3")
		n.wantTransfers(t, time.Hour, "node3")
	})
}

// The active node2 dies as Consul's leader, and the standby node1 takes that role. Each new
// leader restarts the TTL of the lock's session, so a transfer would delay the failover.
func TestRaftLeaderStaysWhileTheActiveIsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startTrio(t, trioWithWitness("node3"), "node2", nil).network
		n.wantTransfers(t, 20*time.Second)

		n.change(func() { n.leader, n.peers["node2"] = "node1", syscall.EHOSTUNREACH })
		n.wantTransfers(t, time.Minute)

		n.change(func() { n.peers["node2"] = nil })
		n.wantTransfers(t, freshFor, "node3")
	})
}

// Probes of the witness node3 keep timing out, as on a link that loses packets. As Consul's leader
// it would cost the active node its lease. If all probes of node1 do, its own link is the bad one.
func TestRaftLeaderAvoidsALossyLink(t *testing.T) {
	for name, lossy := range map[string][]string{"the witness": {"node3"}, "this node": {"node2", "node3"}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := startTrio(t, trioWithWitness("node3"), "node2", nil).network
				n.lapse(lossyLapses, lossy...)
				n.change(func() { n.leader = "node1" })
				if len(lossy) == 1 {
					n.wantTransfers(t, lossyWithin/3)
					time.Sleep(lossyWithin / 3)
				}
				n.wantTransfers(t, 10*time.Second, "node3")
			})
		})
	}
}

// The link of node1 loses packets, and by chance more probes of the witness time out than of node2.
// If node1 blamed the witness, it would keep Consul's leader on the bad link for an hour.
func TestLossyNodeDoesNotBlameTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := startTrio(t, trioWithWitness("node3"), "node3", nil)
		n := b.network
		n.lapse(1, "node2", "node3")
		n.lapse(lossyLapses-1, "node3")
		time.Sleep(3 * tryEvery)
		if got := b.report().UnusableLeader; got != "" {
			t.Errorf("blames %s", got)
		}
		n.change(func() { n.leader = "node1" })
		n.wantTransfers(t, 10*time.Second, "node3")
	})
}
