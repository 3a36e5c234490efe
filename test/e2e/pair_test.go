package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/test/rig"
)

// TestPair runs the scenarios for a cluster of two managers. A runner serves as their ping target.
// Cuts need root.
func TestPair(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "two", "127.66.2.11", 2, "--runners", "1", "--options", "minority_after=3s")
	g.waitHealthy(t, "node1", 3)
	t.Run("one of two dies", func(t *testing.T) { oneOfTwoDies(t, g) })
	t.Run("the standby dies", func(t *testing.T) { standbyOfTwoDies(t, g) })
	t.Run("only one returns from a power cut", func(t *testing.T) { onlyOneBoots(t, g) })
	if os.Geteuid() != 0 {
		t.Log("not root: packets cannot be dropped")
		return
	}
	t.Run("the two are partitioned", func(t *testing.T) { twoArePartitioned(t, g) })
}

// oneOfTwoDies kills the active node of two, so that Consul loses its quorum. The other node still
// takes over, and stays active when the dead one returns. The file that it has renamed meanwhile
// does not get its old name back.
func oneOfTwoDies(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	dies, stays := before.Active, before.Standbys()[0]
	g.writeFile(t, dies, "unread", "mail")
	g.waitForFile(t, "unread", "mail", stays)
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", dies)
		g.waitServesMinority(t, stays)
		expect(t, g.cluster(t, stays, "nodes", "list"), 0, "AT RISK: writes on "+stays)
		g.waitWritable(t, stays)
		if err := os.Rename(g.filePath(t, stays, "unread"), g.filePath(t, stays, "read")); err != nil {
			t.Fatal(err)
		}
		// A power cut soon after a join leaves this file empty.
		keyring := filepath.Join(g.dir, dies, "var/lib/understudy/consul/serf/local.keyring")
		if err := os.Truncate(keyring, 0); err != nil {
			t.Fatal(err)
		}
		g.mustDev(t, "start", dies)
		g.waitStable(t)
	})
	if after.Active != stays || after.Epoch != before.Epoch+1 {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
	g.waitForFile(t, "read", "mail", dies)
	eventually(t, "the old name is gone on "+dies, func() error {
		if _, err := os.Lstat(g.filePath(t, dies, "unread")); !os.IsNotExist(err) {
			return errors.New("it still exists")
		}
		return nil
	})
}

// standbyOfTwoDies kills the standby of two. When it returns, it must not elect itself, although it
// is still in the sync set.
func standbyOfTwoDies(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	dies, stays := before.Standbys()[0], before.Active
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", dies)
		g.waitServesMinority(t, stays)
		g.waitWritable(t, stays)
		g.mustDev(t, "start", dies)
		g.waitStable(t)
	})
	if after.Active != stays {
		t.Errorf("%s is active, want %s", after.Active, stays)
	}
}

// onlyOneBoots starts one of two nodes after a power cut. It waits for the other, and then serves.
func onlyOneBoots(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	late, first := before.Active, before.Standbys()[0]
	g.underWrites(t, func() {
		g.mustDev(t, "kill", first)
		g.mustDev(t, "kill", late)
		g.mustDev(t, "start", first)
		eventually(t, first+" says that it waits", func() error {
			verdict, err := os.ReadFile(filepath.Join(g.dir, first, "run/understudy/verdict.json"))
			if err == nil && !strings.Contains(string(verdict), "this host has booted less than 5m") {
				err = errors.New(string(verdict))
			}
			return err
		})
		if err := os.WriteFile(g.host(t, first).Layout.BootWaitOver(), nil, 0o644); err != nil {
			t.Fatal(err)
		}
		g.waitServesMinority(t, first)
		g.waitWritable(t, first)
		g.mustDev(t, "start", late)
		g.waitStable(t)
	})
}

// waitStable waits until the cluster has been healthy in one epoch for several seconds. Checks
// whose TTL expired while Consul had no leader reach the new leader late, and can cause one more
// failover.
func (g *testCluster) waitStable(t *testing.T) {
	t.Helper()
	since, epoch := time.Now(), cluster.Epoch(0)
	eventually(t, "the cluster is stable", func() error {
		s, r := g.tryStatus(t, g.nodes[0].Name)
		if problems := rig.Problems(s); len(problems) > 0 || s.Epoch != epoch {
			since, epoch = time.Now(), s.Epoch
			return fmt.Errorf("epoch %d: %v: %v", s.Epoch, problems, r)
		}
		if calm := time.Since(since); calm < 5*time.Second {
			return fmt.Errorf("healthy for only %s", calm)
		}
		return nil
	})
}

// waitWritable waits until a node accepts writes.
func (g *testCluster) waitWritable(t *testing.T, node string) {
	t.Helper()
	eventually(t, node+" accepts writes", func() error {
		id, err := g.query(t, node, "insert into acknowledged default values returning id::text")
		if err != nil && strings.Contains(err.Error(), "does not exist") {
			_, err = g.query(t, node, "create table acknowledged (id serial primary key)")
		}
		if err == nil && id == "" {
			err = errors.New("nothing was returned")
		}
		return err
	})
}

// twoArePartitioned cuts the link between the two managers. Only the one that reaches the ping
// target serves.
func twoArePartitioned(t *testing.T, g *testCluster) {
	expect(t, g.cluster(t, "node1", "options", "set", "ping_targets="+g.address(t, "runner1")), 0)
	for _, pickIsolated := range []func(rig.Status) string{
		func(s rig.Status) string { return s.Active },
		func(s rig.Status) string { return s.Standbys()[0] },
	} {
		before := g.waitHealthy(t, "node1", 3)
		alone := pickIsolated(before)
		serving := before.Active
		if alone == serving {
			serving = before.Standbys()[0]
		}
		served := false
		after := g.underWrites(t, func() {
			g.mustDev(t, "cut", alone, serving)
			g.mustDev(t, "cut", alone, "runner1")
			eventually(t, alone+" is isolated and "+serving+" serves", func() error {
				code, body := get(t, g.node(t, alone).StatusURL, "", "")
				served = served || code == 200 && body["mode"] == "minority"
				if r := g.runInside(t, alone, "cluster", "status"); r.code != 3 || !strings.Contains(r.out, "no answer from") {
					return fmt.Errorf("%v", r)
				}
				if code, body := get(t, g.node(t, serving).StatusURL, "", ""); code != 200 || body["mode"] != "minority" {
					return fmt.Errorf("/status of %s says %d %v", serving, code, body)
				}
				return nil
			})
			g.waitWritable(t, serving)
			g.mustDev(t, "heal")
			g.waitStable(t)
		})
		if served {
			t.Errorf("%s served clients although it reached no other host", alone)
		}
		if after.Active != serving || after.Epoch <= before.Epoch {
			t.Errorf("%s was isolated, want the other node active in a later epoch: from %+v to %+v", alone, before, after)
		}
	}
}

// TestFive cuts off two of five nodes, including the active one. One of the two serves, and the
// other follows it. Cuts need root.
func TestFive(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: packets cannot be dropped")
		return
	}
	g := startCluster(t, "five", "127.66.3.11", 5, "--options", "minority_after=3s")
	before := g.waitHealthy(t, "node1", 5)
	majority, journal := g.partitionActive(t, before, before.Standbys()[3])
	serving, follows := g.waitPairServes(t, before.Active, before.Standbys()[3])
	g.offsetIDs(t, serving, 1000000)
	minority := g.startWriter(t, serving)
	eventually(t, follows+" has what "+serving+" wrote", func() error {
		n, err := g.query(t, follows, "select count(*)::text from probe where id >= "+strconv.FormatInt(minority.Journal().First, 10))
		if err == nil && n == "0" {
			err = errors.New("it has none of the rows")
		}
		return err
	})
	g.waitWritable(t, majority.Active)
	g.mustDev(t, "heal")
	after := g.waitHealthy(t, before.Standbys()[0], 5)
	if after.Active != majority.Active || after.Epoch != majority.Epoch {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", majority, after)
	}
	g.verifyRows(t, after, journal)
	g.reapplyExport(t, after, serving, minority.end(t))
}

// waitPairServes waits until one of two nodes serves, and the other streams from it.
func (g *testCluster) waitPairServes(t *testing.T, a, b string) (serving, follows string) {
	t.Helper()
	eventually(t, "one serves and the other follows it", func() error {
		for _, pair := range [][2]string{{a, b}, {b, a}} {
			if code, body := get(t, g.node(t, pair[0]).StatusURL, "", ""); code == 200 && body["mode"] == "minority" {
				serving, follows = pair[0], pair[1]
			}
		}
		if serving == "" {
			return errors.New("neither node serves")
		}
		if code, body := get(t, g.node(t, follows).StatusURL, "", ""); code != 400 {
			t.Fatalf("/status of %s returned %d %v, want 400 because the other node serves", follows, code, body)
		}
		from, err := g.query(t, follows, "select host(sender_host::inet) from pg_stat_wal_receiver where status = 'streaming'")
		if err == nil && from != g.address(t, serving) {
			err = fmt.Errorf("%s streams from %s", follows, from)
		}
		return err
	})
	return serving, follows
}
