package e2e

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
)

// A cluster is torn down: first the standbys, then the last node, whose database keeps serving
// without understudy. A new cluster can then start on it.
func TestTeardown(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "td", "127.40.21.", 2)
	conf := filepath.Join(g.dir, "node1/etc/postgresql")
	before := filesIn(t, conf)
	expect(t, g.cluster(t, "node1", "teardown", "--yes"), 1, "not a member of a cluster")
	expect(t, g.start(t, "node1"), 0, "is the active node of cluster")
	g.waitHealthy(t, "node1", 1)
	expect(t, g.join(t, "node2", g.token(t, "node1"), "node1"), 0, "node2 is a standby of cluster")
	g.waitHealthy(t, "node1", 2)
	if _, err := g.query(t, "node1", "create table kept as select 42 n"); !errors.Is(err, pgx.ErrNoRows) {
		t.Fatal(err)
	}
	g.writeFile(t, "node1", "kept.txt", "as it is")
	g.waitForFile(t, "kept.txt", "as it is", "node2")

	expect(t, g.cluster(t, "node1", "teardown"), 2, "this removes node1 from its cluster; add --yes to confirm")
	expect(t, g.cluster(t, "node1", "teardown", "--yes"), 1, "other members: node2", "Take a cluster apart")
	expect(t, g.cluster(t, "node2", "teardown", "--yes"), 1, "other members: node1", "nodes remove node2")
	expect(t, g.cluster(t, "node1", "nodes", "remove", "node2"), 0)
	g.waitKnowsRemoval(t, "node2", "node1")
	expect(t, g.cluster(t, "node2", "teardown", "--yes"), 0, "node2 no longer belongs to a cluster")
	expect(t, g.cluster(t, "node1", "teardown", "--yes"), 0, "node1 no longer belongs to a cluster", "runs with its original configuration")
	expect(t, g.cluster(t, "node1", "teardown", "--yes"), 1, "not a member of a cluster")

	for query, result := range map[string]string{
		"select n::text from kept":                                             "42",
		"select pg_is_in_recovery()::text":                                     "false",
		"select count(*)::text from pg_roles where rolname like 'understudy%'": "0",
		"select count(*)::text from pg_replication_slots":                      "0",
	} {
		eventually(t, query, func() error {
			got, err := g.query(t, "node1", query)
			if err == nil && got != result {
				t.Errorf("%s: %q, want %q", query, got, result)
			}
			return err
		})
	}
	if after := filesIn(t, conf); !slices.Equal(after, before) {
		t.Errorf("teardown did not restore PostgreSQL's configuration: was %v, is %v", before, after)
	}
	for _, node := range []string{"node1", "node2"} {
		l := config.Paths(filepath.Join(g.dir, node))
		if left := filesIn(t, l.State); len(left) > 0 {
			t.Errorf("%s: %v is left in %s", node, left, l.State)
		}
		if left := filesIn(t, l.SSL); len(left) > 0 {
			t.Errorf("%s: %v is left in %s", node, left, l.SSL)
		}
		folder := g.node(t, node).Folders[0]
		if left := filesIn(t, folder); !slices.Equal(left, []string{"kept.txt"}) {
			t.Errorf("%s: the folder holds %v, want only kept.txt", node, left)
		}
		for _, gone := range []string{"consul", "file-sync", "check-runner", "consul-watcher", "handler-runner", "postgres-helper", "config-helper", "address-keeper", "backup-runner", "job-runner", "monitor"} {
			if pid := g.node(t, node).Pids[gone]; pid != 0 {
				t.Errorf("%s: %s still runs", node, gone)
			}
		}
	}
	expect(t, g.start(t, "node1"), 0, "is the active node of cluster")
	g.waitHealthy(t, "node1", 1)
	if got, err := g.query(t, "node1", "select n::text from kept"); err != nil || got != "42" {
		t.Errorf("the new cluster returned %q, %v; want 42", got, err)
	}
}

// A host whose clone has failed is the second of two voters, and has no handler-runner. Its vote
// must end with its teardown, whether the removal comes before or after that.
func TestFailedJoin(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "fj", "127.40.24.", 3)
	expect(t, g.start(t, "node1"), 0)
	isOnlyVoter := func() {
		t.Helper()
		if peers, _ := g.raftPeers(t, "node1"); !slices.Equal(peers, []string{"node1"}) {
			t.Fatalf("the Raft peers are %v, want only node1", peers)
		}
	}

	g.joinUntilClone(t, "node2")
	expect(t, g.cluster(t, "node1", "nodes", "remove", "node2"), 1, "the Consul agent of node2 still runs", "teardown --yes")
	expect(t, g.cluster(t, "node2", "teardown", "--yes"), 0, "leave Consul")
	isOnlyVoter()
	if g.node(t, "node2").Pids["postgres"] != 0 {
		t.Error("the teardown has started the database of a removed node")
	}
	expect(t, g.cluster(t, "node1", "nodes", "remove", "node2"), 0, "node2 is no longer a member")

	g.joinUntilClone(t, "node3")
	expect(t, g.cluster(t, "node3", "teardown", "--yes", "--force"), 0, "leave Consul")
	isOnlyVoter()
	expect(t, g.cluster(t, "node1", "nodes", "remove", "node3"), 0, "node3 is no longer a member")
	g.waitHealthy(t, "node1", 1)
}

// A host is removed before its join has started Consul. The repeated join must not make it the
// second of two voters, unless a new token admits it again.
func TestFailedJoinAfterRemoval(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "fr", "127.40.79.", 2)
	expect(t, g.start(t, "node1"), 0)
	obstacle := filepath.Join(string(dev.Units(g.node(t, "node2").Root)), "understudy-consul.enabled")
	if err := os.Mkdir(obstacle, 0o755); err != nil {
		t.Fatal(err)
	}
	token := g.token(t, "node1")
	expect(t, g.join(t, "node2", token, "node1"), 1, "FAILED  start Consul")
	expect(t, g.cluster(t, "node1", "nodes", "remove", "node2"), 0, "node2 is no longer a member")
	if err := os.Remove(obstacle); err != nil {
		t.Fatal(err)
	}

	repeated := g.join(t, "node2", token, "node1", "--timeout", "30s")
	if peers, _ := g.raftPeers(t, "node1"); !slices.Equal(peers, []string{"node1"}) {
		t.Fatalf("the Raft peers are %v, want only node1; the join: %v", peers, repeated)
	}
	expect(t, repeated, 1, "unknown join token", "token create")
	expect(t, g.join(t, "node2", g.token(t, "node1"), "node1"), 0)
	g.waitHealthy(t, "node1", 2)
}

// A host boots between the clone and the daemons of its join. If it streamed, it would enter the
// sync set and answer no election.
func TestFailedJoinAfterTheClone(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "fb", "127.40.25.", 2)
	expect(t, g.start(t, "node1"), 0)
	token := g.token(t, "node1")
	g.joinUntilDaemons(t, "node2", token)
	g.mustDev(t, "kill", "node2")
	g.mustDev(t, "start", "node2")
	pg := valueOf(g.host(t, "node2").Postgres())(t)
	defer pg.Close()
	eventually(t, "PostgreSQL runs on node2", func() error {
		o := pg.Monitor.Observe(limited(t))
		if o.State != pgrepl.StateUp {
			return fmt.Errorf("it is %s", o.State)
		}
		if o.Upstream != "" {
			t.Errorf("it follows %s without handler-runner", o.Upstream)
		}
		return nil
	})
	expect(t, g.join(t, "node2", token, "node1"), 0)
	g.waitHealthy(t, "node1", 2)
}

// joinUntilClone joins a host to node1 with a pg_basebackup that fails.
func (g *testCluster) joinUntilClone(t *testing.T, node string) {
	t.Helper()
	from, broken := valueOf(dev.FindBinaries(bin))(t).PostgresBin, filepath.Join(scratch, "no-clone-"+node)
	err := errors.Join(os.Mkdir(broken, 0o755), os.Symlink("/bin/false", filepath.Join(broken, "pg_basebackup")))
	for _, p := range valueOf(os.ReadDir(from))(t) {
		if p.Name() != "pg_basebackup" {
			err = errors.Join(err, os.Symlink(filepath.Join(from, p.Name()), filepath.Join(broken, p.Name())))
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	withConfig(t, g.node(t, node), func(text string) string { return replaceLine(text, "bin_dir:", "  bin_dir: "+broken) }, func() {
		expect(t, g.join(t, node, g.token(t, "node1"), "node1"), 1, "FAILED  clone the database")
	})
}

// joinUntilDaemons joins a host to node1 with a handler-runner that cannot be enabled. PostgreSQL
// must not run then: it would enter the sync set, and the host would answer no election.
func (g *testCluster) joinUntilDaemons(t *testing.T, node, token string, more ...string) {
	t.Helper()
	obstacle := filepath.Join(string(dev.Units(g.node(t, node).Root)), "understudy-handler-runner.enabled")
	if err := os.Mkdir(obstacle, 0o755); err != nil {
		t.Fatal(err)
	}
	expect(t, g.join(t, node, token, "node1", more...), 1, "FAILED  start the daemons")
	if g.node(t, node).Pids["postgres"] != 0 {
		t.Error("PostgreSQL runs without handler-runner")
	}
	if err := os.Remove(obstacle); err != nil {
		t.Fatal(err)
	}
}

// filesIn returns the names of the files below a folder, except lock files.
func filesIn(t *testing.T, dir string) (list []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && !strings.HasSuffix(path, ".lock") {
			list = append(list, strings.TrimPrefix(path, dir+"/"))
		}
		return err
	})
	if err != nil && !os.IsNotExist(err) {
		t.Fatal(err)
	}
	return list
}
