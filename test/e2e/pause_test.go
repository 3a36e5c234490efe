package e2e

import (
	"fmt"
	"slices"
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
	expect(t, g.cluster(t, active, "resume"), 0, "the cluster is not paused\n")
	expect(t, g.cluster(t, active, "resume"), 0, "the cluster is not paused already")
	events := clusterJSON[[]eventJSON](t, g, active, "events")
	for _, kind := range []string{"pause", "resume"} {
		if !slices.ContainsFunc(events, func(e eventJSON) bool { return e.Kind == kind }) {
			t.Errorf("no %s event was recorded", kind)
		}
	}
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
