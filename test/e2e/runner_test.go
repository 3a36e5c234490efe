package e2e

import (
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/test/rig"
)

// TestRunners runs the scenarios for two runners and three managers. After each scenario but the
// last, all five nodes are healthy again.
func TestRunners(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "r", "127.61.1.11", 3, "--runners", "2")
	g.waitHealthy(t, "runner1", 5)
	for _, scenario := range []struct {
		name string
		run  func(*testing.T, *testCluster)
	}{
		{"commands show a runner", showRunner},
		{"a runner has no manager's secrets", runnerHasNoManagerSecrets},
		{"a runner cannot act as a manager", runnerRefuses},
		{"files and units through a failover", runnerFollows},
		{"a runner goes down", runnerDies},
		{"a runner is removed", runnerRemoved},
		{"joins that are refused", runnerJoins},
		{"managers are removed before runners", managersRemoved},
	} {
		if !t.Run(scenario.name, func(t *testing.T) { scenario.run(t, g) }) {
			return
		}
	}
}

func showRunner(t *testing.T, g *testCluster) {
	for _, from := range []string{"node2", "runner1"} {
		n := clusterJSON[nodeJSON](t, g, from, "nodes", "get", "runner1")
		if n.Kind != "runner" || n.State != "runner" || n.LagBytes != nil || n.Timeline != 0 || n.HostIP != g.address(t, "runner1") {
			t.Errorf("unexpected state of the node: %+v", n)
		}
		if _, ok := n.Checks["database"]; ok || len(n.Checks) != 4 {
			t.Errorf("got the checks %v, want four and none for the database", n.Checks)
		}
	}
	list := g.cluster(t, "runner2", "nodes", "list")
	for line := range strings.Lines(list.out) {
		if f := strings.Fields(line); f[0] == "runner1" && !slices.Equal(f[2:10], []string{"runner", "OK", "OK", "-", "OK", "OK", "-", "-"}) {
			t.Errorf("unexpected line in nodes list: %q", line)
		}
	}
	expect(t, g.cluster(t, "runner1", "nodes", "get", "runner1"), 0, "services", "files", "heartbeat")
	// Three of the five members are managers, so a commit is on the active node and one standby.
	expect(t, g.cluster(t, "runner1", "status"), 0, "active    node1", "on node1 and on 1 of [node2 node3]")
	n := g.node(t, "runner1")
	if code, body := get(t, n.StatusURL, "", ""); code != http.StatusBadRequest || body["role"] != "runner" || body["node"] != "runner1" {
		t.Errorf("/status answers %d %v", code, body)
	}
	if code, body := get(t, strings.TrimSuffix(n.StatusURL, "/status")+"/replica", "", ""); code != http.StatusServiceUnavailable {
		t.Errorf("/replica answers %d %v", code, body)
	}
	if n.Kind != "runner" || n.Postgres.DSN != "" || n.Pids["notes-web"] == 0 || n.Pids["postgres"] != 0 || n.Pids["notes-worker"] != 0 {
		t.Errorf("dev info returned %+v, want a runner with notes-web only", n)
	}
}

// runnerHasNoManagerSecrets checks that a runner holds nothing that would give it a manager's
// rights.
func runnerHasNoManagerSecrets(t *testing.T, g *testCluster) {
	l := config.Paths(g.node(t, "runner1").Root)
	for _, file := range []string{filepath.Join(l.SSL, "ca.key"), filepath.Join(l.Root, "var/lib/postgresql")} {
		if _, err := os.Stat(file); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s exists on a runner: %v", file, err)
		}
	}
	if peers, _ := g.raftPeers(t, "node1"); len(peers) != 3 || slices.Contains(peers, "runner1") {
		t.Errorf("the Raft peers are %v, want exactly the managers", peers)
	}
}

func runnerRefuses(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "runner1", 5)
	expect(t, g.cluster(t, "runner1", "set-active", "runner1"), 1, "runner1 is a runner and cannot be active")
	expect(t, g.cluster(t, "node2", "token", "create", "--kind", "walker"), 2, "--kind", "walker", "not a kind of member")
	expect(t, g.join(t, "runner1", g.token(t, "node2", "--kind", "runner"), "node1"), 1, "already a member of a cluster: it is runner1")
	for _, c := range [][]string{{"token", "create"}, {"token", "list"}, {"options", "set", "sync_mode=strict"}, {"nodes", "update", "node1", "--options", "priority=3"},
		{"nodes", "remove", "runner1"}, {"pause"}} {
		expect(t, g.cluster(t, "runner1", c...), 1, "runner1 is a runner; run the command on a manager: node1, node2, node3")
	}
	// The active node serves a runner's requests too.
	target := before.Standbys()[0]
	expect(t, g.cluster(t, "runner1", "set-active", target), 0, target+" is the active node")
	if after := g.waitHealthy(t, "runner1", 5); after.Epoch != before.Epoch+1 || after.Active != target {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
}

// runnerFollows kills the active node under writes. The runners get their files from its successor,
// and their units keep running.
func runnerFollows(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "runner1", 5)
	g.writeFile(t, before.Active, "first.txt", "from the first active")
	g.waitForFile(t, "first.txt", "from the first active", "runner1", "runner2")
	g.writeFile(t, "runner1", "stray.txt", "a runner's")
	web := g.node(t, "runner1").Pids["notes-web"]
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", before.Active)
		g.waitFailover(t, before)
		active := g.activeNow(t, "runner1")
		g.writeFile(t, active, "second.txt", "from the second active")
		g.waitForFile(t, "second.txt", "from the second active", "runner1", "runner2")
		g.mustDev(t, "start", before.Active)
	})
	if after.Active == before.Active || after.Active == "" {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
	n := g.node(t, "runner1")
	if n.Pids["notes-web"] != web {
		t.Errorf("notes-web was restarted on the runner: PID %d, then %d", web, n.Pids["notes-web"])
	}
	// A file written on a runner is not replicated, but is kept.
	eventually(t, "the runner's own file leaves its folder", func() error {
		if _, err := os.Stat(g.filePath(t, "runner1", "stray.txt")); err == nil {
			return errors.New("the file still exists")
		}
		return nil
	})
	if !hasKeptVersion(t, n.Root, "a runner's") {
		t.Error("the runner kept no version of its stray file")
	}
	if _, err := os.Stat(g.filePath(t, after.Active, "stray.txt")); err == nil {
		t.Error("the runner's stray file reached the active node")
	}
}

// runnerDies kills a runner. No other node is affected.
func runnerDies(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 5)
	g.mustDev(t, "kill", "runner1")
	eventually(t, "the runner is shown as offline", func() error {
		n := clusterJSON[nodeJSON](t, g, "node1", "nodes", "get", "runner1")
		if n.State != "offline" || n.Checks["consul"] != "FAIL" {
			return fmt.Errorf("unexpected state of the node: %+v", n)
		}
		return nil
	})
	expect(t, g.cluster(t, "node2", "status"), 0, "every acknowledged commit is on")
	g.writeFile(t, before.Active, "meanwhile.txt", "while it was down")
	g.mustDev(t, "start", "runner1")
	g.waitForFile(t, "meanwhile.txt", "while it was down", "runner1")
	// One of its daemons dies, and restarts soon.
	old := g.node(t, "runner1").Pids["handler-runner"]
	g.mustDev(t, "kill", "runner1", "handler-runner")
	eventually(t, "its handler-runner is restarted", func() error {
		if now := g.node(t, "runner1").Pids["handler-runner"]; now == 0 || now == old {
			return fmt.Errorf("its PID is %d, and was %d", now, old)
		}
		return nil
	})
	if after := g.waitHealthy(t, "node1", 5); after.Epoch != before.Epoch || after.Active != before.Active {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
}

func runnerRemoved(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 5)
	keys := g.copyKeys(t, "runner2")
	expect(t, g.cluster(t, "node1", "nodes", "remove", "runner2"), 0, "runner2 is no longer a member")
	g.waitKnowsRemoval(t, "runner2", "node1")
	g.waitRejectsRemoved(t, before.Active, keys)
	if after := g.waitHealthy(t, "runner1", 4); after.Epoch != before.Epoch || after.Active != before.Active {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
	if names := g.consulMembers(t, "node1"); slices.Contains(names, "runner2") || len(names) != 4 {
		t.Errorf("Consul's members are %v, want four, without runner2", names)
	}
}

// runnerJoins lets the removed runner2 join again, after checking the joins that must be refused.
func runnerJoins(t *testing.T, g *testCluster) {
	n := g.node(t, "runner2")
	good := g.token(t, "node1", "--kind", "runner")
	t.Run("files in a folder", func(t *testing.T) {
		expect(t, g.join(t, "runner2", good, "node1"), 1, "this host is not empty", n.Folders[0])
	})
	g.emptyFolders(t, "runner2")
	refused := func(t *testing.T, r result, code int, words ...string) {
		t.Helper()
		expect(t, r, code, words...)
		if nodes := clusterJSON[[]nodeJSON](t, g, "node1", "nodes", "list"); len(nodes) != 4 {
			t.Errorf("a refused join changed the members: %v", nodes)
		}
	}
	t.Run("a manager's token", func(t *testing.T) {
		refused(t, g.join(t, "runner2", g.token(t, "node1"), "node1"), 1, "join token is for another node or kind: kind manager")
	})
	t.Run("a manager without a database", func(t *testing.T) {
		refused(t, g.join(t, "runner2", g.token(t, "node1"), "node1", "--kind", "manager"), 1, "check this host", "the unit of PostgreSQL", "postgres.unit of understudy.yaml")
	})
	t.Run("another kind", func(t *testing.T) {
		refused(t, g.join(t, "runner2", good, "node1", "--kind", "walker"), 2, "--kind", "walker", "not a kind of member")
	})
	t.Run("a runner's address", func(t *testing.T) {
		refused(t, g.join(t, "runner2", good, "runner1"), 1, "is not a manager and cannot admit nodes", "give the address of a manager")
	})
	t.Run("a cluster of its own", func(t *testing.T) {
		refused(t, g.start(t, "runner2"), 2, "node.kind", "start the cluster on a manager")
	})
	// It waits while Consul elects a leader.
	active := g.waitHealthy(t, "node1", 4).Active
	g.mustDev(t, "kill", g.waitRaftLeaderOnStandby(t, active), "consul")
	expect(t, g.join(t, "runner2", good, active), 0, "runner2 is a runner of cluster")
	g.waitHealthy(t, "runner2", 5)
	g.waitForFile(t, "meanwhile.txt", "while it was down", "runner2")
}

// managersRemoved removes managers until one is left. Runners do not count.
func managersRemoved(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "runner1", 5)
	second := s.Standbys()[1]
	lost := g.removeLostHost(t, s.Standbys()[0], s.Active, second)
	expect(t, g.cluster(t, s.Active, "nodes", "remove", second), 0, second+" is no longer a member")
	expect(t, g.cluster(t, s.Active, "nodes", "remove", s.Active, "--force"), 1, "it is the last member that can be active")
	eventually(t, "the last manager serves", func() error {
		after := clusterJSON[rig.Status](t, g, "runner2", "status")
		if after.Active != s.Active || after.Epoch != s.Epoch || len(after.Nodes) != 3 {
			return fmt.Errorf("got %+v, want %s active in the same epoch", after, s.Active)
		}
		return nil
	})
	g.removeWithRotation(t, "runner1", s.Active, lost)
}

// emptyFolders takes all content out of a host's folders.
func (g *testCluster) emptyFolders(t *testing.T, node string) {
	t.Helper()
	for _, dir := range g.node(t, node).Folders {
		entries, err := os.ReadDir(dir)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			if err := os.RemoveAll(filepath.Join(dir, e.Name())); err != nil {
				t.Fatal(err)
			}
		}
	}
}
