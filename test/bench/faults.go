package bench

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
	"github.com/understudy-ha/understudy/test/rig"
)

// fault is a disruption whose effect on writes is measured.
type fault struct {
	Name, Title   string
	Target, Worst time.Duration // target median and maximum; 0: none
	Others        string        // other systems, with a lighter client on a similar machine
	moveLeader    bool          // first wait until Consul's leader is not on the active node
	strict        bool          // also write to every node, and measure the outage's CPU time
	prepare       func(ctx context.Context, b *bench, s rig.Status) (rig.Status, error)
	keepsActive   bool // the active node should not change
	watched       bool // watch every node for two concurrent primaries
	lasts         func(Options) time.Duration
	do            func(ctx context.Context, b *bench, w *probe.Writer, s rig.Status) error
}

var faults = []fault{
	{Name: "kill-postgres", Title: "kill -9 of PostgreSQL on the active node", Target: 500 * time.Millisecond,
		Others: "Patroni 3.0 with Consul 10.8 / 2.4 s; pg_auto_failover 5.1 / 2.8 s", strict: true, do: killPostgres},
	{Name: "kill-node", Title: "the active node dies", Target: 1300 * time.Millisecond, Worst: 6 * time.Second,
		Others: "Patroni 11.5 / 6.0 s; pg_auto_failover 53 / 11.5 s", moveLeader: true, strict: true, do: killNode},
	{Name: "kill-leader", Title: "the active node dies, and Consul's leader with it", Target: 3 * time.Second,
		strict: true, prepare: activateConsulLeader, do: killNode},
	{Name: "lose-standby", Title: "a standby goes silent for 10 s", moveLeader: true, keepsActive: true, do: loseStandby},
	{Name: "lose-third", Title: "the witness, or the other standby, goes silent for 10 s", moveLeader: true, keepsActive: true, do: loseThird},
	{Name: "freeze-node", Title: "everything on the active node stopped by SIGSTOP, and thawed later", Target: 3 * time.Second,
		Others:     "Patroni 9.7 to 12.7 s; pg_auto_failover 10.5 to 58 s; both up to 600 ms of two writers, asynchronous",
		moveLeader: true, watched: true, lasts: func(o Options) time.Duration { return o.ThawAfter }, do: freezeNode},
	{Name: "set-active", Title: "set-active", Target: 450 * time.Millisecond,
		Others: "Patroni 1.1 s; pg_auto_failover 1.3 s", strict: true, do: setActive},
	{Name: "stop-node", Title: "the active node shuts down cleanly", do: stopNode},
	{Name: "nothing", Title: "no fault for 30 s: the delays that this machine's disk causes by itself",
		keepsActive: true, lasts: withoutConsulFor, do: nothing},
	{Name: "freeze-consul", Title: "every Consul agent stopped by SIGSTOP for 30 s", Target: 100 * time.Millisecond,
		keepsActive: true, lasts: withoutConsulFor, do: freezeConsul},
	{Name: "kill-consul", Title: "every Consul agent killed, and started 30 s later", Target: 100 * time.Millisecond,
		keepsActive: true, lasts: withoutConsulFor, do: killConsul},
}

// machineLosses are the faults that compare two managers and a witness with three managers.
var machineLosses = []string{"kill-postgres", "kill-node", "lose-standby", "lose-third", "set-active"}

func loseStandby(ctx context.Context, b *bench, _ *probe.Writer, s rig.Status) error {
	return b.silence(ctx, s.Standbys()[0])
}

func loseThird(ctx context.Context, b *bench, _ *probe.Writer, s rig.Status) error {
	if b.Witness {
		return b.silence(ctx, "witness")
	}
	return b.silence(ctx, s.Standbys()[1])
}

// silence freezes a node for a while. Like a power cut, and unlike a kill, that leaves its
// connections open.
func (b *bench) silence(ctx context.Context, node string) error {
	err := dev.Freeze(ctx, b.Dir, node)
	if err == nil {
		err = wait.Sleep(ctx, 10*time.Second)
	}
	return errors.Join(err, dev.Thaw(context.WithoutCancel(ctx), b.Dir, node))
}

func killPostgres(ctx context.Context, b *bench, _ *probe.Writer, s rig.Status) error {
	return dev.Kill(ctx, b.Dir, s.Active, "postgres")
}

// activateConsulLeader hands over to the node that runs Consul's leader. It first freezes that
// node's consul-watcher, which would otherwise move the leadership away.
func activateConsulLeader(ctx context.Context, b *bench, s rig.Status) (rig.Status, error) {
	leader, err := b.raftLeader(ctx, true, s)
	if err != nil || leader == s.Active {
		return s, err
	}
	if err := dev.Signal(ctx, b.Dir, leader, "consul-watcher", syscall.SIGSTOP); err != nil {
		return s, err
	}
	if err := b.rig.SetActive(ctx, s.Active, leader); err != nil {
		return s, err
	}
	return b.waitHealthy(ctx, s.Epoch)
}

// killNode kills the active node, and restarts it once another node accepts writes.
func killNode(ctx context.Context, b *bench, w *probe.Writer, s rig.Status) error {
	began := time.Now()
	if err := dev.Kill(ctx, b.Dir, s.Active, dev.All); err != nil {
		return err
	}
	if err := waitForOther(ctx, w, s.Active, began); err != nil {
		return err
	}
	return dev.Start(ctx, b.Dir, s.Active)
}

// waitForOther waits until a different node has acknowledged a write after since.
func waitForOther(ctx context.Context, w *probe.Writer, node string, since time.Time) error {
	for w.Last().Node == node || w.Last().At.Before(since) {
		if err := wait.Sleep(ctx, 10*time.Millisecond); err != nil {
			return fmt.Errorf("no other node accepts writes: %w", err)
		}
	}
	return nil
}

// freezeNode freezes the active node. It always thaws the node again.
func freezeNode(ctx context.Context, b *bench, w *probe.Writer, s rig.Status) error {
	began := time.Now()
	err := dev.Freeze(ctx, b.Dir, s.Active)
	if err == nil {
		err = waitForOther(ctx, w, s.Active, began)
	}
	if err == nil {
		err = wait.Sleep(ctx, time.Until(began.Add(b.ThawAfter)))
	}
	return errors.Join(err, dev.Thaw(context.WithoutCancel(ctx), b.Dir, s.Active))
}

func setActive(ctx context.Context, b *bench, _ *probe.Writer, s rig.Status) error {
	return b.rig.SetActive(ctx, s.Active, s.Standbys()[0])
}

// stopNode shuts the active node down, and restarts it once another node accepts writes.
func stopNode(ctx context.Context, b *bench, w *probe.Writer, s rig.Status) error {
	began := time.Now()
	if err := dev.Stop(ctx, b.Dir, s.Active); err != nil {
		return err
	}
	if err := waitForOther(ctx, w, s.Active, began); err != nil {
		return err
	}
	return dev.Start(ctx, b.Dir, s.Active)
}

// nothing is the control for the long faults that should cause no outage.
func nothing(ctx context.Context, b *bench, _ *probe.Writer, _ rig.Status) error {
	return b.withoutConsul(ctx, func() error { return nil }, func(context.Context) error { return nil })
}

func withoutConsulFor(Options) time.Duration { return 30 * time.Second }

func freezeConsul(ctx context.Context, b *bench, _ *probe.Writer, _ rig.Status) error {
	signal := func(ctx context.Context, sig syscall.Signal) error {
		return b.rig.OnAll(func(n dev.NodeInfo) error { return dev.Signal(ctx, b.Dir, n.Name, "consul", sig) })
	}
	return b.withoutConsul(ctx, func() error { return signal(ctx, syscall.SIGSTOP) },
		func(ctx context.Context) error { return signal(ctx, syscall.SIGCONT) })
}

// killConsul kills Consul on every node. It also stops the unit, which would otherwise restart
// after a second.
func killConsul(ctx context.Context, b *bench, _ *probe.Writer, _ rig.Status) error {
	const unit = "understudy-consul.service"
	inits := func(do func(*services.Exec) error) error {
		return b.rig.OnAll(func(n dev.NodeInfo) error { return do(services.NewExec(config.Paths(n.Root).InitSocket())) })
	}
	return b.withoutConsul(ctx, func() error {
		return inits(func(init *services.Exec) error {
			return errors.Join(init.Kill(ctx, unit, syscall.SIGKILL), init.Stop(ctx, unit))
		})
	}, func(ctx context.Context) error {
		return inits(func(init *services.Exec) error { return init.Start(ctx, unit) })
	})
}

// withoutConsul takes Consul away for a while, always brings it back, and waits for quietPeriod.
func (b *bench) withoutConsul(ctx context.Context, take func() error, bring func(context.Context) error) error {
	err := take()
	if err == nil {
		err = wait.Sleep(ctx, withoutConsulFor(b.Options))
	}
	if err := errors.Join(err, bring(context.WithoutCancel(ctx))); err != nil {
		return err
	}
	return wait.Sleep(ctx, quietPeriod)
}
