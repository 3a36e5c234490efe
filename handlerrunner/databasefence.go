package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// signalAfter is how long a fence relies on the unit manager alone.
const signalAfter = 100 * time.Millisecond

// fence stops PostgreSQL with a fast shutdown, which ends every session and sends all WAL to the
// connected standbys. After timeout it kills the server. It returns nil only when the server is
// gone, with one exception: without postgres-helper, it misses a server outside the unit that no
// observation has found.
func (d *localDatabase) fence(ctx context.Context, timeout time.Duration) error {
	return d.fenceWith(ctx, timeout, func() {})
}

// fenceWith is like fence. If it kills the server, it calls onKill before it waits for the exit.
func (d *localDatabase) fenceWith(ctx context.Context, timeout time.Duration, onKill func()) error {
	if !d.Kind.HasDatabase() {
		return nil
	}
	began := time.Now()
	if err := d.stopByUnitOrSignal(ctx, timeout, onKill); err != nil {
		return fmt.Errorf("fence: %w", err)
	}
	if err := d.stopOutsideUnit(ctx, timeout); err != nil {
		return fmt.Errorf("fence: PostgreSQL runs outside its unit: %w", err)
	}
	d.mayBePrimary.Store(false)
	d.Log.Info("fenced", "took", time.Since(began))
	return nil
}

// stopByUnitOrSignal stops the server in two ways, because systemd or polkit may hang or refuse.
// It does not wait for their answer once the server and its unit have ended.
func (d *localDatabase) stopByUnitOrSignal(ctx context.Context, timeout time.Duration, onKill func()) error {
	stopping, cancel := context.WithCancel(ctx)
	defer cancel()
	wasRunning := d.cached().Running == cluster.Yes
	signal := d.signalSoon(stopping, timeout)
	go func() {
		// The signal may find no server: a stop is two requests, and only the second may hang.
		pid, err := signal.result()
		if err == nil && (pid != 0 || wasRunning) && d.waitForUnitEnd(stopping) == nil {
			cancel()
		}
	}()
	err := d.stopUnit(stopping, timeout, onKill)
	if hasEnded := stopping.Err() != nil && ctx.Err() == nil; err == nil || hasEnded {
		return nil
	}
	// While the host shuts down, polkit is gone, and systemd refuses. A signal still works.
	signal.sendNow()
	if pid, bySignal := signal.result(); pid == 0 || bySignal != nil {
		return errors.Join(err, bySignal)
	}
	return nil
}

// stopSignal is a pending call of Postgres.StopServer.
type stopSignal struct {
	now, done chan struct{}
	pid       int
	err       error
}

// signalSoon stops the server through postgres-helper after signalAfter. A server that is shutting
// down already ignores the signal.
func (d *localDatabase) signalSoon(ctx context.Context, timeout time.Duration) *stopSignal {
	s := &stopSignal{now: make(chan struct{}), done: make(chan struct{})}
	go func() {
		defer close(s.done)
		if s.err = wait.SleepOrWake(ctx, signalAfter, s.now); s.err != nil {
			return
		}
		ctx, cancel := context.WithTimeout(ctx, timeout+observeTimeout)
		defer cancel()
		s.pid, s.err = d.Postgres.StopServer(ctx, timeout)
	}()
	return s
}

// sendNow ends the delay, unless it is over.
func (s *stopSignal) sendNow() { close(s.now) }

// result waits for the call, and returns what it has returned.
func (s *stopSignal) result() (pid int, err error) {
	<-s.done
	return s.pid, s.err
}

// waitForUnitEnd waits until PostgreSQL's unit has ended, and systemd will not restart it. That
// question needs no polkit.
func (d *localDatabase) waitForUnitEnd(ctx context.Context) error {
	for wait.Sleep(ctx, signalAfter) == nil {
		if unit, err := d.Units.Observe(ctx, d.PostgresUnit); err == nil && unit.Dead && !unit.Busy {
			return nil
		}
	}
	return ctx.Err()
}

// stopUnit stops PostgreSQL's unit, and kills it after timeout.
func (d *localDatabase) stopUnit(ctx context.Context, timeout time.Duration, onKill func()) error {
	fast, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err := d.Units.Stop(fast, d.PostgresUnit)
	if err == nil || ctx.Err() != nil {
		return err
	}
	d.Log.Warn("PostgreSQL's unit has not stopped; killing it", "timeout", timeout, "error", err)
	kill, cancel := context.WithTimeout(ctx, observeTimeout)
	defer cancel()
	if err := d.Units.Kill(kill, d.PostgresUnit); err != nil {
		return err
	}
	onKill()
	return d.Units.Stop(ctx, d.PostgresUnit)
}

// stopOutsideUnit stops a server that still runs after its unit has stopped. Unless such a server
// is known, a helper that fails does not fail the fence, and one that was silent is not asked.
func (d *localDatabase) stopOutsideUnit(ctx context.Context, timeout time.Duration) error {
	known := d.outsidePID.Load() != 0
	if !known && !helperAnswered(d.cached()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, timeout+observeTimeout)
	defer cancel()
	pid, err := d.Postgres.StopServer(ctx, timeout)
	switch {
	case err != nil && (known || pid != 0):
		return err
	case err != nil:
		d.Log.Warn("cannot check whether PostgreSQL runs outside its unit", "error", err)
	case pid != 0:
		d.Log.Warn("stopped PostgreSQL, which ran outside its unit", "pid", pid, "unit", d.PostgresUnit)
	}
	return nil
}
