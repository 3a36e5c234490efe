package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	// startWait is how long the driver waits for units that it starts, or that are slow to stop.
	startWait = 300 * time.Millisecond
	// steadyAfter is how long a unit that has failed must run before it counts as healthy.
	steadyAfter = 5 * time.Second
	// resetEvery is how often the driver may reset a unit's start limit. It is systemd's default
	// for StartLimitIntervalSec=, so the limit still slows a crash loop.
	resetEvery = 10 * time.Second
)

// appUnits starts and stops the application's units, and remembers how they are doing.
type appUnits struct {
	*Options
	view *viewCache

	mu      sync.Mutex
	records map[string]unitRecord
}

// unitRecord is what the driver remembers about one unit.
type unitRecord struct {
	running  cluster.Tri // as last observed
	failedAt time.Time   // when it should run, and was last found stopped
	stopped  bool        // this process has stopped it, and has not wanted it to run since
	stopping bool        // its last stop has timed out, and continues
	stopSent bool        // this process has requested a stop, and has not seen its end
	refused  bool        // its last start has failed
	resetAt  time.Time   // when its start limit was last reset
	heldAt   time.Time   // since when its starts have got no answer
}

func newAppUnits(o *Options, view *viewCache) *appUnits {
	return &appUnits{Options: o, view: view, records: map[string]unitRecord{}}
}

func (u *appUnits) record(unit string) unitRecord {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.records[unit]
}

// update changes a unit's record, and returns the record from before.
func (u *appUnits) update(unit string, change func(*unitRecord)) unitRecord {
	u.mu.Lock()
	defer u.mu.Unlock()
	before := u.records[unit]
	after := before
	change(&after)
	u.records[unit] = after
	return before
}

// start starts all units at once. During a restore, it stops them instead. A slow unit continues to
// start or stop after the call, so that it cannot keep the driver from the database. Units in
// maintenance are not started.
func (u *appUnits) start(ctx context.Context, units []string) error {
	errs := make([]error, len(units))
	view := u.view.get()
	run := view.Restore() == nil
	var all sync.WaitGroup
	for i, unit := range units {
		if run && view.Maintenance().Covers(unit) {
			all.Go(func() { u.observe(ctx, unit) })
			continue
		}
		all.Go(func() {
			if err := u.ensureBriefly(ctx, unit, run); run || !errors.Is(err, context.DeadlineExceeded) {
				errs[i] = err
			}
		})
	}
	all.Wait()
	return errors.Join(errs...)
}

// observe notes whether a unit runs, and changes nothing.
func (u *appUnits) observe(ctx context.Context, unit string) {
	state, _ := u.state(ctx, unit) // unknown after an error
	u.update(unit, func(r *unitRecord) {
		r.running, r.heldAt = state.Running, time.Time{}
		r.stopped, r.stopSent = false, false // the operator may be starting it
	})
}

// state asks for a unit's state, for at most observeTimeout.
func (u *appUnits) state(ctx context.Context, unit string) (UnitState, error) {
	ctx, cancel := context.WithTimeout(ctx, observeTimeout)
	defer cancel()
	return u.Units.Observe(ctx, unit)
}

// stop stops all units at once, so that a slow one delays no other. It also stops units in
// maintenance, because a leader unit must never run on two nodes.
func (u *appUnits) stop(ctx context.Context, units []string) error {
	errs := make([]error, len(units))
	var all sync.WaitGroup
	for i, unit := range units {
		all.Go(func() { errs[i] = u.stopOne(ctx, unit) })
	}
	all.Wait()
	return errors.Join(errs...)
}

// stopOne waits for a unit once, and then only briefly. It may be waiting for the database, which
// the driver starts next. The query for a unit that has stopped is brief too: systemd may hang.
func (u *appUnits) stopOne(ctx context.Context, unit string) error {
	if r := u.record(unit); !r.stopping && !r.stopped {
		return u.ensure(ctx, unit, false)
	}
	if err := u.ensureBriefly(ctx, unit, false); !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return nil
}

// stopOrKill stops a unit, and kills it if that takes too long. It repeats a failed stop once,
// because polkit denies the pending request when it wakes from a hang.
func (u *appUnits) stopOrKill(ctx context.Context, unit string) error {
	stop, cancel := context.WithTimeout(ctx, actionTimeout)
	defer cancel()
	err := u.ensure(stop, unit, false)
	if err != nil && stop.Err() == nil {
		err = u.ensure(stop, unit, false)
	}
	if err == nil {
		return nil
	}
	u.Log.Warn("killing a unit that has not stopped", "unit", unit, "error", err)
	kill, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	return errors.Join(u.Units.Kill(kill, unit), u.ensure(kill, unit, false))
}

// ensure starts or stops one unit, unless it is in that state already.
func (u *appUnits) ensure(ctx context.Context, unit string, run bool) error {
	state, err := u.Units.Observe(ctx, unit)
	return u.change(ctx, unit, run, state, err)
}

// ensureBriefly is like ensure, but waits for the start or stop only for startWait. The query
// before it does not count: on a busy host it would use up that time in every round.
func (u *appUnits) ensureBriefly(ctx context.Context, unit string, run bool) error {
	state, err := u.state(ctx, unit)
	ctx, cancel := context.WithTimeout(ctx, startWait)
	defer cancel()
	return u.change(ctx, unit, run, state, err)
}

// change acts on the result of a query. A unit that does not run may be starting, so it gets one
// stop all the same, and another if somebody starts it again. A stop that has timed out is complete
// once the unit is dead. On a busy host, the next one would time out too.
//
// A busy unit gets no start. systemd counts each request against the start limit, also while the
// unit stops. At the limit, it gives up the stop and leaves the processes running.
func (u *appUnits) change(ctx context.Context, unit string, run bool, state UnitState, err error) error {
	running := state.Running
	before := u.update(unit, func(r *unitRecord) {
		if run && running == cluster.No && r.running == cluster.Yes {
			r.failedAt = time.Now()
		}
	})
	mayBeStarting, stopSent := !run && !before.stopped, before.stopSent
	switch {
	case err != nil, run && running == cluster.Yes:
	case run && state.Busy:
		running = cluster.Unknown
	case run:
		running, err = u.startUnit(ctx, unit)
	case stopSent && state.Dead && !state.Busy:
		u.Log.Info("unit", "unit", unit, "run", false, "error", nil)
	case running != cluster.No || state.Busy || mayBeStarting:
		stopSent = true
		running, err = u.stopUnit(ctx, unit, running)
	}
	u.update(unit, func(r *unitRecord) {
		r.running, r.stopped = running, !run && err == nil
		r.stopping = !run && errors.Is(err, context.DeadlineExceeded)
		r.stopSent = stopSent && r.stopping
		if !run || running != cluster.Unknown {
			r.heldAt = time.Time{}
		}
	})
	if err != nil {
		return fmt.Errorf("unit %s: %w", unit, err)
	}
	return nil
}

// startUnit returns whether the unit runs afterwards. That is unknown while it is still starting.
func (u *appUnits) startUnit(ctx context.Context, unit string) (cluster.Tri, error) {
	u.resetStartLimit(ctx, unit)
	err := u.Units.Start(ctx, unit)
	running, unanswered := cluster.TriOf(err == nil), errors.Is(err, cluster.ErrUnanswered)
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		running, err = cluster.Unknown, nil
	}
	u.update(unit, func(r *unitRecord) {
		r.refused = err != nil
		if unanswered && r.heldAt.IsZero() {
			r.heldAt = time.Now()
		}
	})
	u.Log.Info("unit", "unit", unit, "run", true, "error", err)
	return running, err
}

// isStartHeldUp reports whether systemd or polkit has left the start of a unit unanswered. That
// counts until the unit runs or fails, and for at most actionTimeout. Debian 12's polkit hangs for
// 15 s now and then.
func (u *appUnits) isStartHeldUp() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, r := range u.records {
		if time.Since(r.heldAt) < actionTimeout {
			return true
		}
	}
	return false
}

// resetStartLimit lets a unit start again whose last start has failed. It may have used up its
// starts while it had no database. The unit's Result= does not always show that.
func (u *appUnits) resetStartLimit(ctx context.Context, unit string) {
	if r := u.record(unit); !r.refused || time.Since(r.resetAt) < resetEvery {
		return
	}
	u.update(unit, func(r *unitRecord) { r.resetAt = time.Now() })
	if err := u.Units.ResetFailed(ctx, unit); err != nil {
		u.Log.Warn("start limit not reset", "unit", unit, "error", err)
	}
}

// stopUnit returns whether the unit runs afterwards. A unit that is still stopping does, although
// the unit manager says otherwise: it may still write.
func (u *appUnits) stopUnit(ctx context.Context, unit string, before cluster.Tri) (cluster.Tri, error) {
	err := u.Units.Stop(ctx, unit)
	if errors.Is(err, context.DeadlineExceeded) {
		return cluster.Yes, err
	}
	u.Log.Info("unit", "unit", unit, "run", false, "error", err)
	if err != nil {
		return before, err
	}
	return cluster.No, nil
}

// wasRunning reports whether a unit ran when the driver last observed it.
func (u *appUnits) wasRunning(unit string) cluster.Tri { return u.record(unit).running }

// problem describes the first of the units that does not run steadily, or returns "". It uses the
// driver's last observation, so it never waits for systemd. A unit that restarts again and again
// runs at times, so a recent failure counts too.
func (u *appUnits) problem(units []string) string {
	for _, unit := range units {
		r := u.record(unit)
		switch r.running {
		case cluster.No:
			return fmt.Sprintf("its unit %s does not run", unit)
		case cluster.Unknown:
			return fmt.Sprintf("its unit %s is starting or stopping, or systemd does not answer", unit)
		case cluster.Yes:
		}
		if time.Since(r.failedAt) < steadyAfter {
			return fmt.Sprintf("its unit %s failed less than %s ago", unit, steadyAfter)
		}
	}
	return ""
}

// problemOutsideMaintenance is like problem, but ignores units in maintenance.
func (u *appUnits) problemOutsideMaintenance(units []string) string {
	return u.problem(u.view.get().Maintenance().Outside(units))
}
