package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/dev/procs"
)

// TestScenarios runs the acceptance scenarios of comparable systems. After each scenario the
// cluster is healthy again.
func TestScenarios(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "c", "127.66.4.11", 3)
	g.waitHealthy(t, "node1", 3)
	for _, scenario := range []struct {
		name string
		run  func(*testing.T, *testCluster)
	}{
		{"each node is active in turn", eachActiveInTurn},
		{"ten rounds of set-active while a node is away", tenRounds},
		{"max_connections is raised before a failover", limitRaised},
		{"slots survive a failover", slotsSurvive},
		{"a standby that lags is not elected", laggingStandby},
		{"the candidate dies in mid-promotion", candidateDies},
		{"the candidate dies while it sends its first segment", candidateDiesWhileSending},
		// Elections avoid a node on which a unit has failed, until the power cut makes it forget.
		{"services fail node by node", servicesFail},
		{"a bad release fails on all nodes", badRelease},
		{"all nodes lose power", powerCut},
		{"all nodes lose power during a batch", powerCutDuringBatch},
		{"a foreign data directory", foreignData},
		{"a standby that misses WAL", missesWAL},
		{"application checks", applicationChecks},
		{"maintenance", maintenance},
		{"an upgrade of the application", upgradeApplication},
	} {
		if !t.Run(scenario.name, func(t *testing.T) { scenario.run(t, g) }) {
			return
		}
	}
}

// eachActiveInTurn makes each node active in turn, ending with the first. Each one's rows and files
// reach all.
func eachActiveInTurn(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	after := g.underWrites(t, func() {
		for _, node := range append(before.Standbys(), before.Active) {
			expect(t, g.cluster(t, "node1", "set-active", node), 0, node+" is the active node")
			g.waitHealthy(t, "node1", 3)
			name := "turn-" + node + ".txt"
			g.writeFile(t, node, name, "of "+node)
			g.waitForFile(t, name, "of "+node, "node1", "node2", "node3")
		}
	})
	if after.Active != before.Active || after.Epoch != before.Epoch+3 || after.Timeline != before.Timeline+3 {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
}

// tenRounds hands over back and forth between two nodes while the third is down.
func tenRounds(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	here, there, away := before.Active, before.Standbys()[0], before.Standbys()[1]
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", away)
		for round := range 10 {
			eventually(t, fmt.Sprintf("round %d: %s is active", round, there), func() error {
				// This is refused until the former active node streams from its successor.
				if r := g.cluster(t, here, "set-active", there); r.code != 0 && !strings.Contains(r.err, "already the active node") {
					return fmt.Errorf("%v", r)
				}
				return nil
			})
			here, there = there, here
		}
		g.mustDev(t, "start", away)
	})
	if after.Active != before.Active || after.Epoch != before.Epoch+10 {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
}

// overrideCommand makes a node's unit run another command from its next start. Deleting the file
// undoes that.
func (g *testCluster) overrideCommand(t *testing.T, node, unit, command string) (file string) {
	t.Helper()
	file, err := dev.Units(g.node(t, node).Root).Override(unit, procs.Spec{Command: strings.Fields(command)})
	if err != nil {
		t.Fatal(err)
	}
	return file
}

// servicesFail breaks a unit that every member runs, first on the active node and then on its
// successor. The last node serves, and does not hand over to a broken one.
func servicesFail(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	after := g.underWrites(t, func() {
		var broken, overrides []string
		for seen := before; len(broken) < 2; seen = g.statusOf(t, "node1") {
			overrides, broken = append(overrides, g.overrideCommand(t, seen.Active, "notes-web", "/bin/false")), append(broken, seen.Active)
			g.mustDev(t, "kill", seen.Active, "notes-web")
			eventually(t, "another node is active", func() error {
				s, r := g.tryStatus(t, "node1")
				if s.Active == "" || slices.Contains(broken, s.Active) {
					return fmt.Errorf("%q is active: %v", s.Active, r)
				}
				return nil
			})
		}
		last := g.statusOf(t, "node1")
		for _, node := range broken {
			eventually(t, node+" is a standby that cannot be active", func() error {
				n := clusterJSON[nodeJSON](t, g, "node1", "nodes", "get", node)
				if n.State != "standby" || n.LagBytes == nil || n.Checks["services"] != "FAIL" {
					return fmt.Errorf("unexpected state of the node: %+v", n)
				}
				return nil
			})
			expect(t, g.cluster(t, "node1", "set-active", node), 1, node, "notes-web")
		}
		if now := g.statusOf(t, "node1"); now.Active != last.Active || now.Epoch != last.Epoch {
			t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", last, now)
		}
		for _, file := range overrides {
			must(t, os.Remove(file))
		}
	})
	if after.Active == before.Active || after.Epoch < before.Epoch+2 {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
}

// badRelease breaks a unit everywhere. The database stays writable, and still fails over.
func badRelease(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	g.underWrites(t, func() {
		nodes := append(before.Standbys(), before.Active)
		for _, node := range nodes {
			defer os.Remove(g.overrideCommand(t, node, "notes-web", "/bin/false"))
			g.mustDev(t, "kill", node, "notes-web")
		}
		for _, node := range nodes {
			eventually(t, "the check of "+node+" fails", func() error {
				if n := clusterJSON[nodeJSON](t, g, "node1", "nodes", "get", node); n.Checks["services"] != "FAIL" {
					return fmt.Errorf("unexpected state of the node: %+v", n)
				}
				return nil
			})
		}
		g.waitOutput(t, "status", "FAILING on node1, node2, node3: no standby is better", "not running: notes-web.service")
		sql(t, g.node(t, before.Active), "create table bad_release (id int primary key)")
		g.mustDev(t, "kill", before.Active, "postgres")
		g.waitFailover(t, before)
		sql(t, g.node(t, g.statusOf(t, "node1").Active), "drop table bad_release")
	})
}

// limitRaised restarts the primary with a higher limit, which makes the standbys pause their
// replay.
func limitRaised(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	other := before.Standbys()[0]
	g.underWrites(t, func() {
		sql(t, g.node(t, before.Active), "alter system set max_connections = 300")
		expect(t, g.cluster(t, other, "pause"), 0)
		g.mustDev(t, "kill", before.Active, "postgres")
		g.waitForOutput(t, other, "replay is paused", "nodes", "get", other)
		g.waitFailover(t, before)
		expect(t, g.cluster(t, other, "resume"), 0)
		g.mustDev(t, "kill", before.Active)
		eventually(t, "another node is active", func() error {
			if s, r := g.tryStatus(t, other); s.Active == "" || s.Active == before.Active {
				return fmt.Errorf("%v", r)
			}
			return nil
		})
		g.mustDev(t, "start", before.Active)
	})
}

// slotsSurvive compares the replication slots before and after the primary dies. The members' slots
// exist at once, so no node is cloned. Other slots are left alone.
func slotsSurvive(t *testing.T, g *testCluster) {
	before, began := g.waitHealthy(t, "node1", 3), time.Now()
	for _, n := range g.nodes {
		sql(t, n, "select pg_create_physical_replication_slot('theirs')")
	}
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", before.Active, "postgres")
		g.waitFailover(t, before)
	})
	for _, node := range append(after.Standbys(), after.Active) {
		for _, e := range g.eventsSince(t, "node1", node, "clone", began) {
			t.Errorf("%s was cloned, want it to keep its data: %+v", node, e)
		}
		if node == before.Active { // a rewind drops all slots
			continue
		}
		names, err := g.query(t, node, "select string_agg(slot_name, ' ' order by slot_name) from pg_replication_slots where slot_type = 'physical'")
		wanted := []string{"theirs"}
		if node == after.Active {
			for _, standby := range slices.Sorted(slices.Values(after.Standbys())) {
				wanted = append(wanted, fmt.Sprintf("understudy_%d_%s", after.Epoch, standby))
			}
		}
		if err != nil || names != strings.Join(wanted, " ") {
			t.Errorf("%s has the slots %q, want %v: %v", node, names, wanted, err)
		}
		sql(t, g.node(t, node), "select pg_drop_replication_slot('theirs')")
	}
}

// laggingStandby cuts the link between the active node and the preferred standby, which is not
// Consul's leader. Only the other standby receives the later writes, so it is elected.
func laggingStandby(t *testing.T, g *testCluster) {
	if os.Geteuid() != 0 {
		t.Log("not root: packets cannot be dropped")
		return
	}
	before := g.waitHealthy(t, "node1", 3)
	lags, current := before.Standbys()[0], before.Standbys()[1]
	if g.waitRaftLeaderOnStandby(t, before.Active) == lags {
		lags, current = current, lags
	}
	expect(t, g.cluster(t, "node1", "nodes", "update", lags, "--options", "priority=200"), 0)
	after := g.underWrites(t, func() {
		g.mustDev(t, "cut", lags, before.Active)
		eventually(t, "commits continue without "+lags, func() error {
			if s := g.statusOf(t, current); !slices.Equal(s.Sync.Members, []string{current}) {
				return fmt.Errorf("the sync set is %+v", s.Sync)
			}
			return nil
		})
		g.mustDev(t, "kill", before.Active)
		g.waitFailover(t, before)
		if s := g.statusOf(t, current); s.Active != current {
			t.Errorf("%s is active, want the standby that does not lag", s.Active)
		}
		g.mustDev(t, "heal")
		g.mustDev(t, "start", before.Active)
	})
	if after.Active != current || after.Epoch != before.Epoch+1 {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
	expect(t, g.cluster(t, "node1", "nodes", "update", lags, "--options", "priority="), 0)
}

// powerCut takes all nodes down at the same time.
func powerCut(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	all := func(what string) {
		var each sync.WaitGroup
		for _, n := range g.nodes {
			each.Go(func() {
				if r := g.dev(t, what, n.Name); r.code != 0 {
					t.Error(r)
				}
			})
		}
		each.Wait()
	}
	after := g.underWrites(t, func() {
		all("kill")
		all("start")
	})
	if after.Epoch <= before.Epoch {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
}

// powerCutDuringBatch cuts the power while a transaction with many subtransactions has been open
// since the last checkpoint. No server then accepts sessions as a standby by itself.
func powerCutDuringBatch(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	g.execute(t, before.Active, "create table batch (n int primary key)")
	batch := valueOf(pgx.Connect(limited(t), g.targets(before.Active)[0].DSN))(t)
	defer func() { _ = batch.Close(limited(t)) }()
	valueOf(batch.Exec(limited(t), `begin; do $$ begin for i in 1..100 loop
		begin insert into batch values (i); exception when unique_violation then null; end;
	end loop; end $$`))(t)
	g.execute(t, before.Active, "checkpoint")
	g.execute(t, before.Active, "insert into batch values (0)")
	for _, standby := range before.Standbys() {
		eventually(t, standby+" has replayed the checkpoint", func() error {
			_, err := g.query(t, standby, "select n::text from batch")
			return err
		})
		g.execute(t, standby, "checkpoint")
	}
	powerCut(t, g)
	if rows := valueOf(g.query(t, "node1", "select string_agg(n::text, ' ') from batch"))(t); rows != "0" {
		t.Errorf("the table has the rows %s, want only the committed one", rows)
	}
}

// foreignData replaces a standby's database with one from another cluster. The standby must fail
// and keep that database. It clones when the operator has moved the directory away.
func foreignData(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	node := before.Standbys()[0]
	own := g.node(t, node).Postgres.DataDir
	var foreign []byte
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", node)
		if err := os.RemoveAll(own); err != nil {
			t.Fatal(err)
		}
		c, err := dev.Open(g.dir)
		if err != nil {
			t.Fatal(err)
		}
		i := slices.IndexFunc(c.Nodes, func(n dev.Node) bool { return n.Name == node })
		if err := c.Install(t.Context(), c.Nodes[i]); err != nil {
			t.Fatal(err)
		}
		foreign = systemIdentifier(t, own)
		if bytes.Equal(foreign, systemIdentifier(t, g.node(t, before.Active).Postgres.DataDir)) {
			t.Fatal("the new database has the cluster's system identifier")
		}
		g.mustDev(t, "start", node)
		eventually(t, node+" has failed, and its database has stopped", func() error {
			if r := g.cluster(t, before.Active, "check"); !strings.Contains(r.out, "it is failed: the database belongs to another cluster") {
				return fmt.Errorf("%v", r)
			}
			if pid := g.node(t, node).Pids["postgres"]; pid != 0 {
				return fmt.Errorf("PostgreSQL runs as %d", pid)
			}
			return nil
		})
		if !bytes.Equal(systemIdentifier(t, own), foreign) {
			t.Errorf("%s has replaced the foreign database", node)
		}
		if err := os.Rename(own, own+".foreign"); err != nil {
			t.Fatal(err)
		}
	})
	if after.Active != before.Active || after.Epoch != before.Epoch {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
	if now := systemIdentifier(t, own); bytes.Equal(now, foreign) {
		t.Errorf("%s uses the foreign database", node)
	}
}

// systemIdentifier reads the system identifier of a data directory, the first 8 bytes of
// pg_control.
func systemIdentifier(t *testing.T, dataDir string) []byte {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(dataDir, "global/pg_control"))
	if err != nil {
		t.Fatal(err)
	}
	return text[:8]
}

// missesWAL restarts a standby after the active node has removed the WAL that it needs. The standby
// is cloned again.
func missesWAL(t *testing.T, g *testCluster) {
	before, began := g.waitHealthy(t, "node1", 3), time.Now()
	node := before.Standbys()[0]
	active := g.node(t, before.Active)
	settings := []string{"wal_keep_size", "max_slot_wal_keep_size", "max_wal_size", "min_wal_size"}
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", node)
		for i, value := range []string{"0", "16MB", "32MB", "32MB"} {
			sql(t, active, "alter system set "+settings[i]+" = '"+value+"'")
		}
		sql(t, active, "select pg_reload_conf()")
		eventually(t, "the WAL is gone", func() error {
			sql(t, active, "select pg_logical_emit_message(false, 'test', 'x'), pg_switch_wal()", "checkpoint")
			status, err := g.query(t, active.Name, "select wal_status from pg_replication_slots where slot_name = '"+fmt.Sprintf("understudy_%d_%s", before.Epoch, node)+"'")
			if err != nil || status != "lost" {
				return fmt.Errorf("the slot is %s: %v", status, err)
			}
			return nil
		})
		for _, s := range settings {
			sql(t, active, "alter system reset "+s)
		}
		sql(t, active, "select pg_reload_conf()")
		g.mustDev(t, "start", node)
	})
	if found := g.eventsSince(t, before.Active, node, "clone", began); len(found) != 1 {
		t.Errorf("the standby was cloned %d times, want once: %+v", len(found), found)
	}
	if after.Active != before.Active || after.Epoch != before.Epoch {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
}
