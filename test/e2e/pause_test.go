package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// pauseAndResume pauses the cluster, and tests operator actions and failures during the pause.
func pauseAndResume(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	active, standby := before.Active, before.Standbys()[0]
	expect(t, g.cluster(t, standby, "pause"), 0, "the cluster is paused\n")
	expect(t, g.cluster(t, active, "pause"), 0, "the cluster is paused already")
	expect(t, g.cluster(t, active, "status"), 0, "paused    since ", "on "+standby)
	expect(t, g.cluster(t, active, "nodes", "list"), 0, "The cluster is paused")
	if code, body := get(t, g.node(t, active).StatusURL, "", ""); code != 200 || body["paused"] != true {
		t.Errorf("unexpected answer of /status: %d %v", code, body)
	}

	// The primary restarts. No other node takes over.
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", active, "postgres")
		eventually(t, active+" is active again", func() error { return g.isActive(t, standby, active, before.Epoch+1) })
	})
	if after.Active != active || after.Epoch <= before.Epoch {
		t.Errorf("%s is active in epoch %d, want the same node in a later epoch", after.Active, after.Epoch)
	}

	// All of Consul is gone for a while: nothing changes.
	again := g.underWrites(t, func() {
		for _, n := range g.nodes {
			g.mustDev(t, "kill", n.Name, "consul")
		}
		eventually(t, "Consul answers again", func() error { return g.isActive(t, standby, active, after.Epoch) })
	})
	if again.Active != active || again.Epoch != after.Epoch || again.Timeline != after.Timeline {
		t.Errorf("the outage of Consul changed the paused cluster: from %+v to %+v", after, again)
	}

	// An operator can still hand over.
	expect(t, g.cluster(t, standby, "set-active", standby), 0, standby+" is the active node")
	chosen := g.waitHealthy(t, "node1", 3)

	// The active node goes down. No node takes over, and the pause cannot be ended by accident.
	g.mustDev(t, "kill", standby)
	eventually(t, "no node is active", func() error {
		if r := g.cluster(t, active, "status"); r.code != 3 {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
	expect(t, g.cluster(t, active, "resume"), 1, standby+", which is active, does not answer", "--force")
	for end := time.Now().Add(5 * time.Second); time.Now().Before(end); time.Sleep(time.Second) {
		expect(t, g.cluster(t, active, "status"), 3, "paused    since ")
	}
	g.mustDev(t, "start", standby)
	if back := g.waitHealthy(t, active, 3); back.Active != standby || back.Epoch <= chosen.Epoch {
		t.Errorf("%s is active in epoch %d, want %s in an epoch after %d", back.Active, back.Epoch, chosen.Active, chosen.Epoch)
	}
	expect(t, g.cluster(t, active, "resume"), 0, "the cluster has resumed\n")
	expect(t, g.cluster(t, active, "resume"), 0, "the cluster was not paused")
	events := clusterJSON[[]eventJSON](t, g, active, "events")
	for _, kind := range []string{"pause", "resume"} {
		if !slices.ContainsFunc(events, func(e eventJSON) bool { return e.Kind == kind }) {
			t.Errorf("no %s event was recorded", kind)
		}
	}
}

// outsideUnit restarts servers with pg_ctl in a pause. A hand-over must stop such a server, and so
// must the end of the pause.
func outsideUnit(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	first, second := before.Active, before.Standbys()[0]
	expect(t, g.cluster(t, first, "pause"), 0, "the cluster is paused\n")
	primary, standby := g.restartByHand(t, first), g.restartByHand(t, second)
	g.waitHealthy(t, "node1", 3)
	expect(t, g.cluster(t, second, "set-active", second), 0, second+" is the active node")
	if alive(primary) {
		t.Fatalf("%s has handed over, but its primary still runs", first)
	}
	if after := g.waitHealthy(t, "node1", 3); after.Active != second || !alive(standby) {
		t.Fatalf("the server of %s was not left alone in the pause: %+v", second, after)
	}
	expect(t, g.cluster(t, second, "resume"), 0, "the cluster has resumed\n")
	eventually(t, "the server outside its unit has stopped", func() error {
		if alive(standby) {
			return fmt.Errorf("process %d runs", standby)
		}
		return nil
	})
	g.waitHealthy(t, "node1", 3)
}

// restartByHand restarts a node's PostgreSQL with pg_ctl, and returns the postmaster's PID.
func (g *testCluster) restartByHand(t *testing.T, name string) (pid int) {
	t.Helper()
	pg := g.host(t, name).Config.Postgres
	argv := []string{filepath.Join(pg.BinDir, "pg_ctl"), "restart", "-D", pg.DataDir, "-l", pg.DataDir + ".log"}
	if os.Geteuid() == 0 {
		argv = append([]string{"runuser", "-u", pg.User, "--"}, argv...)
	}
	restart := exec.Command(argv[0], argv[1:]...)
	restart.Dir = "/"
	if out, err := restart.CombinedOutput(); err != nil {
		t.Fatalf("pg_ctl restart: %v\n%s", err, out)
	}
	text, err := os.ReadFile(filepath.Join(pg.DataDir, "postmaster.pid"))
	if err == nil {
		_, err = fmt.Sscan(string(text), &pid)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if alive(pid) {
			kill(t, pid, syscall.SIGQUIT)
		}
	})
	return pid
}

// isActive returns an error unless a node is active in the given epoch or a later one.
func (g *testCluster) isActive(t *testing.T, from, node string, epoch cluster.Epoch) error {
	t.Helper()
	s, r := g.tryStatus(t, from)
	if s.Active != node || s.Epoch < epoch {
		return fmt.Errorf("%q is active in epoch %d: %v", s.Active, s.Epoch, r)
	}
	return nil
}
