package watcher

import (
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
)

// bootedTrio is healthyTrio with a node1 that has just booted, and has not caught up.
func bootedTrio(t *testing.T, change func(*cluster.View)) *fixture {
	b := healthyTrio(t)
	if err := os.Remove(b.BootWaitOver); err != nil {
		t.Fatal(err)
	}
	view := <-b.views
	view.Sync = cluster.SyncSet{Epoch: 1, Active: "node2", Members: []string{"node3"}, K: 1}
	change(&view)
	b.views <- view
	return b
}

func (b *fixture) endBootWait() {
	if err := os.WriteFile(b.BootWaitOver, nil, 0o644); err != nil {
		b.t.Fatal(err)
	}
}

// cutAfterMajority keeps the node in the majority for a moment, and then cuts it off for a minute.
func (b *fixture) cutAfterMajority() {
	time.Sleep(3 * time.Second)
	b.expect(cluster.Majority)
	b.cut()
	time.Sleep(time.Minute)
}

// Neither a majority nor a restart of the watcher ends the wait. The leader key proves nothing:
// after a power cut, it still names the former active node.
func TestBootedNodeThatMayLackCommitsWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := bootedTrio(t, func(*cluster.View) {})
		stop := b.run()
		b.cutAfterMajority()
		b.expect(cluster.Undecided)
		stop()
		time.Sleep(connectivity.BootWait)
		defer b.run()()
		time.Sleep(time.Minute)
		if r := b.expect(cluster.Undecided); !strings.Contains(r.Reason, "may lack the last commits") {
			t.Errorf("reason %q", r.Reason)
		}
		b.endBootWait()
		time.Sleep(5 * time.Second)
		b.expect(cluster.Minority)
	})
}

// A restart of the watcher neither ends nor prolongs the wait of a node that has every commit.
func TestBootedNodeWithAllCommitsServesLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := bootedTrio(t, func(v *cluster.View) { v.Sync.Members = []string{"node1"} })
		stop := b.run()
		b.cutAfterMajority()
		stop()
		time.Sleep(connectivity.BootWait - 2*time.Minute)
		defer b.run()()
		time.Sleep(30 * time.Second)
		b.expect(cluster.Undecided)
		time.Sleep(time.Minute)
		b.expect(cluster.Minority)
	})
}

func TestPartitionAfterOrdinaryBoot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := bootedTrio(t, func(*cluster.View) {})
		defer b.run()()
		time.Sleep(3 * time.Second)
		b.endBootWait()
		b.cutAfterMajority()
		b.expect(cluster.Minority)
	})
}

// A node without a database cannot catch up, so the majority ends its wait.
func TestPartitionAfterBootOfWitness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := bootedTrio(t, func(v *cluster.View) { v.Nodes["node1"] = cluster.Node{Name: "node1", Kind: cluster.Witness} })
		defer b.run()()
		b.cutAfterMajority()
		b.expect(cluster.Minority)
	})
}
