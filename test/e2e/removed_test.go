package e2e

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/drill/probe"
)

// removeMembers removes members until one is left. It must be the last scenario.
func removeMembers(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	down, stays := s.Standbys()[0], s.Standbys()[1]
	expect(t, g.cluster(t, stays, "nodes", "remove", "node9"), 1, "node9 is not a member")

	// A member that is down learns of its removal when it comes back.
	g.mustDev(t, "kill", down)
	expect(t, g.cluster(t, stays, "nodes", "remove", s.Active), 1, "Consul would lose its quorum", "start or remove "+down+" first")
	expect(t, g.cluster(t, stays, "nodes", "remove", down, "--timeout", "55s"), 0, down+" is no longer a member")
	g.waitHealthy(t, stays, 2)
	g.mustDev(t, "start", down)
	g.waitKnowsRemoval(t, down, s.Active)
	g.waitHealthy(t, stays, 2)
	expect(t, g.cluster(t, stays, "nodes", "remove", down), 0, down+" is no longer a member") // once more

	// The active node hands over first.
	g.underWritesToLastNode(t, func() {
		expect(t, g.cluster(t, s.Active, "nodes", "remove", s.Active), 0, "hand over", s.Active+" is no longer a member")
	})
	after := g.waitHealthy(t, stays, 1)
	if after.Active != stays || after.Epoch <= s.Epoch {
		t.Errorf("got %+v, want %s active in a later epoch", after, stays)
	}
	g.waitKnowsRemoval(t, s.Active, stays)
	expect(t, g.cluster(t, stays, "nodes", "remove", stays), 1, "last member")
	g.waitHealthy(t, stays, 1)

	// After a reboot it still knows that it was removed, and has not rejoined.
	g.mustDev(t, "kill", down)
	g.mustDev(t, "start", down)
	g.waitKnowsRemoval(t, down, stays)
	g.waitHealthy(t, stays, 1)

	// With its old data it is refused. Once emptied, it may join again with another address.
	expect(t, g.join(t, down, g.token(t, stays), stays), 1, "this host is not empty")
	if g.node(t, down).Pids["postgres"] != 0 {
		t.Errorf("the refused join has started the stale database of %s", down)
	}
	const moved = "127.40.1.21"
	g.resetHost(t, down, moved)
	expect(t, g.cluster(t, down, "join", "--cluster-host-ip", moved, "--cluster-node-name", down, "--token", g.token(t, stays), g.address(t, stays)), 0, down+" is a standby")
	g.waitHealthy(t, stays, 2)
	expect(t, g.cluster(t, stays, "nodes", "get", down), 0, moved)
	expect(t, g.cluster(t, stays, "set-active", down), 0, down+" is the active node")
	g.waitHealthy(t, stays, 2)
}

// resetHost resets a host's database and folders and changes its address, as an operator would.
func (g *testCluster) resetHost(t *testing.T, node, address string) {
	t.Helper()
	n := g.node(t, node)
	g.mustDev(t, "kill", node)
	for _, dir := range append([]string{n.Postgres.DataDir, filepath.Join(n.Root, "etc/postgresql")}, n.Folders...) {
		if err := os.RemoveAll(dir); err != nil {
			t.Fatal(err)
		}
	}
	c, err := dev.Open(g.dir)
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Install(t.Context(), dev.Node{Root: n.Root, Name: n.Name, Address: address}); err != nil {
		t.Fatal(err)
	}
	g.mustDev(t, "start", node)
}

// underWritesToLastNode is like underWrites, for a change that leaves a single node.
func (g *testCluster) underWritesToLastNode(t *testing.T, happens func()) {
	t.Helper()
	w := g.startWriter(t)
	happens()
	eventually(t, "writes are acknowledged", func() error {
		if last := w.Last(); time.Since(last.At) > time.Second {
			return fmt.Errorf("the last acknowledged write was %v", last)
		}
		return nil
	})
	j := w.end(t)
	findings, err := probe.Verify(limited(t), j, g.targets(w.Last().Node)[0])
	if err != nil || len(findings) != 1 || !findings[0].OK() {
		t.Errorf("got %+v, %v; want all rows on the last node", findings, err)
	}
}

// waitKnowsRemoval checks that a removed node reports its removal, and has left Consul.
func (g *testCluster) waitKnowsRemoval(t *testing.T, node, member string) {
	t.Helper()
	n := g.node(t, node)
	eventually(t, node+" has left the cluster", func() error {
		code, body := get(t, n.StatusURL, "", "")
		if code != http.StatusBadRequest || body["removed_from_cluster"] != true {
			return fmt.Errorf("/status answers %d %v", code, body)
		}
		r := g.cluster(t, node, "nodes", "list")
		if r.code != 1 || !strings.Contains(r.err, node+" was removed from the cluster") {
			return fmt.Errorf("%v", r)
		}
		for _, gone := range []string{"consul", "postgres", "file-sync", "check-runner", "consul-watcher", "postgres-helper", "config-helper", "address-keeper", "backup-runner", "job-runner", "monitor", "notes-web", "notes-worker"} {
			if pid := g.node(t, node).Pids[gone]; pid != 0 {
				return fmt.Errorf("%s still runs", gone)
			}
		}
		if peers, _ := g.raftPeers(t, member); slices.Contains(peers, node) {
			return fmt.Errorf("it is a Raft peer: %v", peers)
		}
		if left := keysOn(n); len(left) > 0 {
			return fmt.Errorf("it still has the secrets %v", left)
		}
		return nil
	})
}
