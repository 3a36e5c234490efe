package e2e

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

type eventJSON struct {
	At      time.Time `json:"at"`
	Node    string    `json:"node"`
	Kind    string    `json:"kind"`
	Message string    `json:"message"`
}

// eventsSince returns a node's events of one kind since a given time, as another node reports them.
func (g *testCluster) eventsSince(t *testing.T, from, node, kind string, since time.Time) (found []eventJSON) {
	t.Helper()
	for _, e := range clusterJSON[[]eventJSON](t, g, from, "events", "--since", time.Since(since).String()) {
		if e.Node == node && e.Kind == kind {
			found = append(found, e)
		}
	}
	return found
}

// handlerRestarts stops the active node's handler-runner with SIGTERM, as an upgrade does. That
// must not cause a hand-over.
func handlerRestarts(t *testing.T, g *testCluster) {
	before, began := g.waitHealthy(t, "node1", 3), time.Now()
	after := g.underWrites(t, func() {
		pid := g.node(t, before.Active).Pids["handler-runner"]
		kill(t, pid, syscall.SIGTERM)
		eventually(t, "handler-runner is restarted", func() error {
			if now := g.node(t, before.Active).Pids["handler-runner"]; now == 0 || now == pid {
				return fmt.Errorf("its PID is %d, and was %d", now, pid)
			}
			return nil
		})
	})
	if after.Active != before.Active || after.Epoch != before.Epoch {
		t.Errorf("unexpected active node or epoch: was %s in epoch %d, is %s in epoch %d", before.Active, before.Epoch, after.Active, after.Epoch)
	}
	if found := g.eventsSince(t, before.Standbys()[0], before.Active, "handover", began); len(found) > 0 {
		t.Errorf("unexpected events: %v", found)
	}
}

// handlerFreezes freezes the active node's handler-runner. consul-watcher must stop the leader's
// units there, because the next active node starts them.
func handlerFreezes(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	g.underWrites(t, func() {
		pid := g.node(t, before.Active).Pids["handler-runner"]
		kill(t, pid, syscall.SIGSTOP)
		defer kill(t, pid, syscall.SIGCONT)
		g.waitFailover(t, before)
		eventually(t, "the former active node has stopped its worker", func() error {
			if pids := g.node(t, before.Active).Pids; pids["notes-worker"] != 0 || pids["handler-runner"] != pid {
				return fmt.Errorf("the worker runs, or handler-runner was restarted: %v", pids)
			}
			return nil
		})
	})
}

// daemonsStop stops the active node's daemons together. consul-watcher must fence the node before
// it exits, without postgres-helper.
func daemonsStop(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	n := g.node(t, before.Active)
	init := services.NewExec(config.Paths(n.Root).InitSocket())
	daemons := []string{"understudy-handler-runner", "understudy-consul-watcher", "understudy-postgres-helper"}
	g.underWrites(t, func() {
		var stopping errgroup.Group
		for _, unit := range daemons {
			stopping.Go(func() error { return init.Stop(limited(t), unit) })
		}
		if err := stopping.Wait(); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the former active node is fenced", func() error {
			if alive(n.Pids["notes-worker"]) || alive(n.Pids["postgres"]) {
				return errors.New("its worker or its primary runs")
			}
			return nil
		})
		g.waitFailover(t, before)
		for _, unit := range slices.Backward(daemons) {
			if err := init.Start(limited(t), unit); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// restartWithTypo restarts the active node's daemons with an invalid understudy.yaml.
// handler-runner does not return, so consul-watcher must fence the node. It recovers once the file
// is valid.
func restartWithTypo(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	n := g.node(t, before.Active)
	g.underWrites(t, func() {
		withConfig(t, n, func(text string) string { return text + "servises: {}\n" }, func() {
			for _, daemon := range []string{"consul-watcher", "check-runner", "handler-runner"} {
				kill(t, n.Pids[daemon], syscall.SIGTERM)
			}
			g.waitFailover(t, before)
			eventually(t, "the former active node is fenced", func() error {
				if on := g.runsOn(t, workerUnit); slices.Contains(on, n.Name) || alive(n.Pids["postgres"]) {
					return fmt.Errorf("its worker or its primary runs; the worker runs on %v", on)
				}
				return nil
			})
		})
	})
	eventually(t, "consul-watcher judges again", func() error {
		if g.host(t, n.Name).Verdict().Verdict != cluster.Majority {
			return errors.New("its verdict is not majority")
		}
		return nil
	})
}

// restartWithPortTaken restarts the active node's handler-runner while another program has its
// port. Each new process exits at once, so consul-watcher must fence the node.
func restartWithPortTaken(t *testing.T, g *testCluster) {
	const unit = "understudy-handler-runner"
	before := g.waitHealthy(t, "node1", 3)
	n, h := g.node(t, before.Active), g.host(t, before.Active)
	init := services.NewExec(config.Paths(n.Root).InitSocket())
	g.underWrites(t, func() {
		if err := init.Stop(limited(t), unit); err != nil {
			t.Fatal(err)
		}
		other, err := net.Listen("tcp", config.ListenOn(h.Record.Node.Address, h.Config.Status.Listen))
		if err != nil {
			t.Fatal(err)
		}
		defer other.Close()
		if err := init.Start(limited(t), unit); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the former active node is fenced", func() error {
			if alive(n.Pids["notes-worker"]) || alive(n.Pids["postgres"]) {
				return errors.New("its worker or its primary runs")
			}
			return nil
		})
		g.waitFailover(t, before)
	})
}

// shutDown shuts the active host down cleanly. It hands over first, so after its return it follows
// without a rewind or clone.
func shutDown(t *testing.T, g *testCluster) {
	before, began := g.waitHealthy(t, "node1", 3), time.Now()
	from := before.Standbys()[0]
	after := g.underWrites(t, func() {
		fresh := g.upload(t, before.Active, "before-shutdown", 51)
		g.mustDev(t, "stop", before.Active)
		// The successor is already active when the node is down.
		if s := g.statusOf(t, from); s.Active == "" || s.Epoch != before.Epoch+1 {
			t.Errorf("%q is active in epoch %d", s.Active, s.Epoch)
		}
		fresh.checkOn(t, g.activeNow(t, from))
		eventually(t, "the hand-over is among the events", func() error {
			if found := g.eventsSince(t, from, before.Active, "handover", began); len(found) != 1 {
				return fmt.Errorf("unexpected events: %v", found)
			}
			return nil
		})
		g.mustDev(t, "start", before.Active)
	})
	if after.Active == before.Active || after.Epoch != before.Epoch+1 {
		t.Errorf("unexpected active node or epoch: was %s in epoch %d, is %s in epoch %d", before.Active, before.Epoch, after.Active, after.Epoch)
	}
	for _, kind := range []string{"rewind", "clone"} {
		if found := g.eventsSince(t, from, before.Active, kind, began); len(found) > 0 {
			t.Errorf("unexpected events: %v", found)
		}
	}

	// A standby just shuts down. After a shutdown of all nodes, they return in the same roles.
	g.mustDev(t, "stop", after.Standbys()[0])
	eventually(t, "the two remaining nodes serve", func() error {
		if r := g.cluster(t, after.Active, "status"); r.code != 0 {
			return errors.New(r.String())
		}
		return nil
	})
	g.mustDev(t, "start", after.Standbys()[0])
	// Ask the node itself. Its old checks pass in Consul until gossip notices that it was gone.
	g.waitHealthy(t, after.Standbys()[0], 3)
}

// failback makes a standby the preferred primary. It becomes active after a minute of good health.
func failback(t *testing.T, g *testCluster) {
	before, began := g.waitHealthy(t, "node1", 3), time.Now()
	comes := before.Standbys()[0]
	after := g.underWrites(t, func() {
		expect(t, g.cluster(t, comes, "options", "set", "preferred_primary="+comes), 0)
		for time.Since(began) < 2*waitTimeout && g.isActive(t, comes, comes, before.Epoch+1) != nil {
			time.Sleep(time.Second)
		}
	})
	if after.Active != comes || after.Epoch != before.Epoch+1 {
		t.Errorf("%s is active in epoch %d, want %s in epoch %d", after.Active, after.Epoch, comes, before.Epoch+1)
	}
	if found := g.eventsSince(t, comes, before.Active, "failback", began); len(found) != 1 || found[0].At.Sub(began) < waitTimeout {
		t.Errorf("want one failback at least a minute after %s, got %v", began, found)
	}
	expect(t, g.cluster(t, comes, "options", "set", "preferred_primary="), 0)
}
