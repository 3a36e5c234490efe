package watcher

import (
	"errors"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// Gossip has lost both peers. The watcher rejoins only the one that answers probes, at a steady
// rate. It rejoins no node while gossip has lost none.
func TestLostMembersAreRejoined(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		b.network.peers["node2"] = syscall.ECONNREFUSED
		defer b.run()()
		joined := func() (list []string) {
			b.network.change(func() { list, b.network.joined = b.network.joined, nil })
			return list
		}
		time.Sleep(10 * time.Second)
		if got := joined(); len(got) != 0 {
			t.Errorf("joined %v although no member had failed", got)
		}
		b.network.change(func() { b.network.lost = []string{"node1", "node2", "node3", "removed9"} })
		time.Sleep(3 * time.Second)
		if got := joined(); !slices.Contains(got, "10.0.0.3") || len(got) > 2 {
			t.Errorf("joined %v, want node3, which answers, once or twice", got)
		}
		b.network.change(func() { b.network.peers["node2"] = nil })
		time.Sleep(5 * time.Second)
		if got := joined(); !slices.Contains(got, "10.0.0.2") {
			t.Errorf("joined %v, want node2 among them, which answers now", got)
		}
		b.cut()
		time.Sleep(10 * time.Second)
		joined()
		time.Sleep(10 * time.Second)
		if got := joined(); len(got) != 0 {
			t.Errorf("joined %v although no member answers", got)
		}
	})
}

// A voter that was down while this node joined refuses its probes. It learns of this node only from
// Consul, and all the agents that it knows may be gone.
func TestVoterThatRefusesProbesIsRejoined(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		b.network.peers["node2"] = errors.New("node1 is not a member of the cluster, as far as this node knows")
		b.network.lost = []string{"node2"}
		defer b.run()()
		time.Sleep(5 * time.Second)
		b.network.change(func() {
			if !slices.Contains(b.network.joined, "10.0.0.2") {
				t.Errorf("joined %v, want node2", b.network.joined)
			}
		})
	})
}
