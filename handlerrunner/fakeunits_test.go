package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

var _ Units = (*fakeUnits)(nil)

// fakeUnits are PostgreSQL and the manager's own units.
type fakeUnits struct {
	queryTakes time.Duration

	h     *host
	up    map[string]bool
	stuck map[string]bool          // can be neither started nor stopped
	flaps map[string]bool          // runs for 0.4 s whenever it is started
	drags time.Duration            // extra time for a start that a caller waits for
	slow  map[string]time.Duration // how long a start takes, even if no caller waits
	began map[string]bool          // such a start is under way

	// polkitHangs is "before" or "after" systemd begins to stop PostgreSQL, or empty if polkit works.
	// A start of the leader unit hangs too.
	polkitHangs string
	wasHeldUp   atomic.Bool // such a start has timed out, so the services check fails

	refuses       bool // polkit has stopped, as during a shutdown
	unkillable    bool // PostgreSQL waits for its disk, so SIGKILL does not end it
	commitsAtStop bool // the leader unit writes to the database when it is stopped
}

func newUnits(h *host) *fakeUnits {
	return &fakeUnits{
		h: h, up: map[string]bool{}, stuck: map[string]bool{}, flaps: map[string]bool{},
		slow: map[string]time.Duration{}, began: map[string]bool{},
	}
}

func (u *fakeUnits) set(unit string, run bool) {
	switch {
	case unit == pgUnit && run:
		u.h.pg.start()
	case unit == pgUnit:
		u.h.pg.stop(true)
	default:
		u.up[unit] = run
		u.h.w.note(u.h.name, "%s %s", map[bool]string{true: "starts", false: "stops"}[run], unit)
	}
}

func (u *fakeUnits) Start(ctx context.Context, unit string) error {
	if err := u.h.elapse(ctx, 20*time.Millisecond+u.drags); err != nil {
		return err
	}
	if err := u.h.w.waitUntil(ctx, func() bool { return unit != leaderUnit || u.polkitHangs == "" }); err != nil {
		u.wasHeldUp.Store(true)
		return errors.Join(cluster.ErrUnanswered, err)
	}
	u.h.w.mu.Lock()
	defer u.h.w.mu.Unlock()
	switch {
	case unit == pgUnit && u.h.pg.failStarts > 0:
		u.h.pg.failStarts--
		return fmt.Errorf("unit %s has failed", unit)
	case u.stuck[unit], u.refuses, unit == pgUnit && (!u.h.pg.complete || u.h.pg.lowLimit || u.h.pg.outside):
		return fmt.Errorf("unit %s has failed", unit)
	case u.run(unit):
		return nil
	case u.slow[unit] > 0:
		return u.startSlowly(ctx, unit)
	}
	u.set(unit, true)
	if u.flaps[unit] {
		time.AfterFunc(400*time.Millisecond, func() {
			u.h.w.mu.Lock()
			defer u.h.w.mu.Unlock()
			u.up[unit] = false
		})
	}
	return nil
}

// startSlowly begins a start, unless one is under way, and waits for it as long as ctx
// lasts. The caller holds the world's lock.
func (u *fakeUnits) startSlowly(ctx context.Context, unit string) error {
	if !u.began[unit] {
		u.began[unit] = true
		time.AfterFunc(u.slow[unit], func() {
			u.h.w.mu.Lock()
			defer u.h.w.mu.Unlock()
			u.began[unit] = false
			u.set(unit, true)
		})
	}
	u.h.w.mu.Unlock()
	<-ctx.Done()
	u.h.w.mu.Lock()
	return ctx.Err()
}

func (u *fakeUnits) Stop(ctx context.Context, unit string) error {
	if err := u.h.elapse(ctx, 10*time.Millisecond); err != nil {
		return err
	}
	if err := u.askPolkit(ctx, unit); err != nil {
		return err
	}
	if err := u.h.w.waitUntil(ctx, func() bool { return unit != leaderUnit || !u.up[unit] || !u.h.leaderUnitHangs }); err != nil {
		return err
	}
	u.h.w.mu.Lock()
	if unit == pgUnit && u.h.killInFence {
		defer u.h.w.mu.Unlock()
		u.h.killedInFence.Store(true)
		u.h.handler = nil
		u.h.stop()
		return ctx.Err()
	}
	hangs := unit == pgUnit && u.run(unit) && (u.h.pg.hangs || u.h.pg.frozen)
	if u.stuck[unit] && u.run(unit) || u.refuses {
		u.h.w.mu.Unlock()
		return fmt.Errorf("unit %s does not stop", unit)
	}
	if !hangs && u.run(unit) {
		if unit == leaderUnit && u.commitsAtStop && u.h.pg.commit(u.h.w.commits+1) {
			u.h.w.commits++
			u.h.w.flow()
		}
		u.set(unit, false)
	}
	u.h.w.mu.Unlock()
	if hangs {
		<-ctx.Done()
		return ctx.Err()
	}
	return nil
}

func (u *fakeUnits) Kill(ctx context.Context, unit string) error {
	if err := u.h.elapse(ctx, time.Millisecond); err != nil {
		return err
	}
	if err := u.askPolkit(ctx, unit); err != nil {
		return err
	}
	u.h.w.mu.Lock()
	defer u.h.w.mu.Unlock()
	if u.stuck[unit] || u.refuses {
		return fmt.Errorf("unit %s cannot be killed", unit)
	}
	if unit != pgUnit {
		u.set(unit, false)
	} else if u.run(unit) && !u.unkillable {
		u.h.pg.stop(false)
	}
	return nil
}

func (u *fakeUnits) askPolkit(ctx context.Context, unit string) error {
	u.h.w.mu.Lock()
	if unit == pgUnit && u.polkitHangs == "after" && u.run(unit) {
		u.set(unit, false)
	}
	u.h.w.mu.Unlock()
	return u.h.w.waitUntil(ctx, func() bool { return unit != pgUnit || u.polkitHangs == "" })
}

// run reports whether a unit runs. The caller holds the world's lock.
func (u *fakeUnits) run(unit string) bool {
	if unit == pgUnit {
		return u.h.pg.running && !u.h.pg.outside
	}
	return u.up[unit]
}

func (u *fakeUnits) Observe(ctx context.Context, unit string) (UnitState, error) {
	u.h.w.mu.Lock()
	takes := u.queryTakes
	u.h.w.mu.Unlock()
	if takes > 0 {
		if err := u.h.elapse(ctx, takes); err != nil {
			return UnitState{}, err
		}
	}
	u.h.w.mu.Lock()
	defer u.h.w.mu.Unlock()
	if u.h.dead {
		return UnitState{}, errors.New("systemd does not answer")
	}
	return UnitState{Running: cluster.TriOf(u.run(unit)), Busy: u.began[unit], Dead: unit == pgUnit && !u.run(unit)}, nil
}

func (*fakeUnits) ResetFailed(context.Context, string) error { return nil }

func (*fakeUnits) Dependencies(context.Context, string) (after, parts []string, err error) {
	return nil, nil, nil
}

func (u *fakeUnits) Owns(_ context.Context, _ string, pid int) (cluster.Tri, error) {
	return cluster.TriOf(pid == unitPID), nil
}

// setAddress gives the host the cluster's address in its understudy.yaml. The words "command",
// "held" and "no-carrier" describe its address-keeper.
func (h *host) setAddress(words []string) {
	h.address = cluster.AddressReport{Address: "10.0.0.50", Held: slices.Contains(words, "held"),
		ByCommand: cluster.TriOf(slices.Contains(words, "command"))}
	if slices.Contains(words, "no-carrier") {
		h.address.Problem = "the interface eth0 has no carrier"
	}
}
