package handlerrunner

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// activatingUnits has a unit that never gets ready. systemd reports that it does not run.
type activatingUnits struct {
	Units
	stops  int
	hasJob bool
}

func (u *activatingUnits) Observe(context.Context, string) (UnitState, error) {
	return UnitState{Running: cluster.No, Busy: u.hasJob}, nil
}

func (*activatingUnits) Start(context.Context, string) error  { return nil }
func (u *activatingUnits) Stop(context.Context, string) error { u.stops++; return nil }

func TestAUnitThatIsStartingIsStopped(t *testing.T) {
	systemd := &activatingUnits{}
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, nil)
	for i, run := range []bool{true, false, false, true, false} {
		if err := u.ensure(t.Context(), "worker", run); err != nil {
			t.Fatal(i, err)
		}
	}
	if systemd.stops != 2 {
		t.Errorf("%d stops, want one after each start", systemd.stops)
	}
}

func TestAUnitThatAnOperatorIsStartingIsStopped(t *testing.T) {
	systemd, view, units := &activatingUnits{}, &viewCache{}, []string{"worker"}
	view.latest.View.Info = &cluster.Info{Maintenance: &cluster.Maintenance{}}
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, view)
	// It is a standby, is active in maintenance, and hands over.
	if err := errors.Join(u.stop(t.Context(), units), u.start(t.Context(), units), u.stop(t.Context(), units)); err != nil || systemd.stops != 2 {
		t.Errorf("%d stops and %v, want 2", systemd.stops, err)
	}
}

func TestAUnitThatIsStartingOnAStandbyIsStopped(t *testing.T) {
	systemd := &activatingUnits{}
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, nil)
	for _, systemd.hasJob = range []bool{false, false, true, false} {
		if err := u.stop(t.Context(), []string{"worker"}); err != nil {
			t.Fatal(err)
		}
	}
	if systemd.stops != 2 {
		t.Errorf("%d stops, want the first one, and one for the start", systemd.stops)
	}
}

// slowUnits has a unit that takes until stopsAt to stop. systemd reports that it does not run as
// soon as the stop begins.
type slowUnits struct {
	Units
	stopsAt time.Time
}

func (u *slowUnits) Observe(context.Context, string) (UnitState, error) {
	return UnitState{Running: cluster.TriOf(u.stopsAt.IsZero()), Busy: time.Now().Before(u.stopsAt)}, nil
}

func (u *slowUnits) Stop(ctx context.Context, _ string) error {
	if u.stopsAt.IsZero() {
		u.stopsAt = time.Now().Add(5 * time.Second)
	}
	return wait.Sleep(ctx, time.Until(u.stopsAt))
}

// A restore backs up and replaces the data as soon as no node reports a running unit.
func TestAUnitRunsUntilItHasStopped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		systemd, view := &slowUnits{}, &viewCache{}
		view.latest.View.Info = &cluster.Info{Restore: &cluster.Restore{}}
		u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, view)
		for range 10 {
			err := u.start(t.Context(), []string{"worker"})
			want := cluster.TriOf(time.Now().Before(systemd.stopsAt))
			if got := u.wasRunning("worker"); err != nil || got != want {
				t.Fatalf("running is %v (%v), want %v", got, err, want)
			}
			time.Sleep(tick)
		}
	})
}

// laggingUnits has a unit that starts and stops at once, on a host so busy that each answer takes
// longer than startWait.
type laggingUnits struct {
	Units
	running, restarts bool // restarts: it waits for its restart, and no stop gets through
}

func (u *laggingUnits) Observe(ctx context.Context, _ string) (UnitState, error) {
	if err := wait.Sleep(ctx, 2*startWait); err != nil {
		return UnitState{}, err
	}
	return UnitState{Running: cluster.TriOf(u.running), Dead: !u.running && !u.restarts}, nil
}

func (u *laggingUnits) Start(ctx context.Context, _ string) error {
	u.running = true
	return wait.Sleep(ctx, 2*startWait)
}

func (u *laggingUnits) Stop(ctx context.Context, _ string) error {
	u.running = false
	return wait.Sleep(ctx, 2*startWait)
}

func TestUnitsStartAndStopWhileSystemdIsSlow(t *testing.T) {
	restore := &cluster.Restore{}
	for name, c := range map[string]struct {
		systemd laggingUnits
		restore *cluster.Restore
		then    func(*appUnits, context.Context, []string) error
		want    cluster.Tri
	}{
		"a start":                  {laggingUnits{}, nil, (*appUnits).start, cluster.Yes},
		"a restore":                {laggingUnits{running: true}, restore, (*appUnits).start, cluster.No},
		"a fence during a restore": {laggingUnits{running: true}, restore, (*appUnits).stop, cluster.No},
		"a restart is still due":   {laggingUnits{restarts: true}, restore, (*appUnits).start, cluster.Yes},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				view, units := &viewCache{}, []string{"worker"}
				view.latest.View.Info = &cluster.Info{Restore: c.restore}
				u := newAppUnits(&Options{Units: &c.systemd, Log: slog.New(slog.DiscardHandler)}, view)
				err := errors.Join(u.start(t.Context(), units), c.then(u, t.Context(), units))
				if got := u.wasRunning("worker"); err != nil || got != c.want {
					t.Errorf("running is %v (%v), want %v", got, err, c.want)
				}
			})
		})
	}
}

// unansweredUnits has a stopped unit whose starts get no answer.
type unansweredUnits struct{ activatingUnits }

func (*unansweredUnits) Start(ctx context.Context, _ string) error {
	<-ctx.Done()
	return errors.Join(cluster.ErrUnanswered, ctx.Err())
}

func TestAStartIsHeldUpAgainAfterMaintenance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		view := &viewCache{}
		u := newAppUnits(&Options{Units: &unansweredUnits{}, Log: slog.New(slog.DiscardHandler)}, view)
		for round, maintenance := range []*cluster.Maintenance{nil, {}, nil} {
			view.latest.View.Info = &cluster.Info{Maintenance: maintenance}
			err := u.start(t.Context(), []string{"worker"})
			if got := u.isStartHeldUp(); err != nil || got != (maintenance == nil) {
				t.Errorf("round %d: the start is held up: %v (%v)", round, got, err)
			}
			time.Sleep(actionTimeout)
		}
	})
}

// A hand-over continues when stopOrKill returns. The unit may be stopping already.
func TestHandOverWaitsForAStoppingUnit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		systemd := &slowUnits{stopsAt: time.Now().Add(5 * time.Second)}
		u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, nil)
		if err := u.stopOrKill(t.Context(), "worker"); err != nil || time.Now().Before(systemd.stopsAt) {
			t.Errorf("got %v, %s before the unit has stopped", err, time.Until(systemd.stopsAt))
		}
	})
}

// An application may wait for its database before it stops. The driver must get to start that.
func TestTheDriverWaitsForAStoppingUnitOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		systemd := &slowUnits{stopsAt: time.Now().Add(time.Hour)}
		u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, nil)
		for _, want := range []time.Duration{actionTimeout, startWait, startWait} {
			ctx, cancel := context.WithTimeout(t.Context(), actionTimeout)
			began := time.Now()
			err := u.stop(ctx, []string{"worker"})
			cancel()
			if took := time.Since(began); took != want || (err != nil) != (want == actionTimeout) || u.wasRunning("worker") != cluster.Yes {
				t.Fatalf("waited %s, want %s; error %v; running is %v", took, want, err, u.wasRunning("worker"))
			}
		}
	})
}

// limitedUnits has a unit that exits at once, and may start five times until it is reset.
type limitedUnits struct {
	activatingUnits
	left, starts int
	denial       error // of a reset
}

func (u *limitedUnits) Start(context.Context, string) error {
	if u.left == 0 {
		return errors.New("start request repeated too quickly")
	}
	u.left--
	u.starts++
	return nil
}

func (u *limitedUnits) ResetFailed(context.Context, string) error {
	if u.denial == nil {
		u.left = 5
	}
	return u.denial
}

func TestAUnitStartsAgainAfterItsStartLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		systemd, units := &limitedUnits{}, []string{"web"}
		u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, &viewCache{})
		for range 30 * time.Second / tick {
			_ = u.start(t.Context(), units)
			time.Sleep(tick)
			if u.problemOutsideMaintenance(units) == "" && systemd.left < 4 {
				t.Fatal("a crash loop counts as healthy")
			}
		}
		if systemd.starts != 15 {
			t.Errorf("%d starts in 30 s, want 5 in every 10 s", systemd.starts)
		}
	})
}

// systemd would count each start, and at the limit abandon the processes that it is stopping.
func TestAUnitThatIsStoppingIsNotStarted(t *testing.T) {
	systemd, units := &limitedUnits{left: 5}, []string{"worker"}
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, &viewCache{})
	systemd.hasJob = true
	for range 10 {
		if err := u.start(t.Context(), units); err != nil || systemd.starts != 0 || u.problemOutsideMaintenance(units) == "" {
			t.Fatalf("%d starts, error %v, problem %q; want only a problem", systemd.starts, err, u.problemOutsideMaintenance(units))
		}
	}
	systemd.hasJob = false
	if err := u.start(t.Context(), units); err != nil || systemd.starts != 1 {
		t.Errorf("%d starts and %v after the stop, want 1", systemd.starts, err)
	}
}

// The polkit rule of the former version denies a reset.
func TestADeniedResetPreventsNoStart(t *testing.T) {
	systemd := &limitedUnits{denial: errors.New("permission denied")}
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, nil)
	_ = u.ensure(t.Context(), "web", true)
	systemd.left = 5 // the limit's interval has ended
	if err := u.ensure(t.Context(), "web", true); err != nil || systemd.starts != 1 {
		t.Errorf("%d starts and %v, want 1", systemd.starts, err)
	}
}

// denyingUnits has a running unit, and denies its first stop. So does a polkit that has hung.
type denyingUnits struct {
	Units
	stops, kills int
}

func (*denyingUnits) Observe(context.Context, string) (UnitState, error) {
	return UnitState{Running: cluster.Yes}, nil
}

func (u *denyingUnits) Kill(context.Context, string) error { u.kills++; return nil }

func (u *denyingUnits) Stop(context.Context, string) error {
	if u.stops++; u.stops == 1 {
		return errors.New("permission denied")
	}
	return nil
}

func TestADeniedStopKillsNoUnit(t *testing.T) {
	systemd := &denyingUnits{}
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, nil)
	if err := u.stopOrKill(t.Context(), "worker"); err != nil || systemd.kills != 0 {
		t.Errorf("%d kills and %v, want a second stop", systemd.kills, err)
	}
}

// hangingUnits is a systemd that does not answer.
type hangingUnits struct{ Units }

func (hangingUnits) Observe(ctx context.Context, _ string) (UnitState, error) {
	return UnitState{}, wait.Sleep(ctx, time.Hour)
}

// Only the driver can fence without systemd, so it must be free soon after the lease has ended.
func TestHangingQueriesDoNotOutlastTheLease(t *testing.T) {
	for left, want := range map[time.Duration]time.Duration{
		0:                      2 * startWait,
		500 * time.Millisecond: 500*time.Millisecond + startWait,
		time.Minute:            2 * observeTimeout,
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			o := &Options{Units: hangingUnits{}, AlwaysUnits: []string{"web"}, LeaderUnits: []string{"worker"}}
			h := &Handler{Options: o, units: newAppUnits(o, &viewCache{}),
				lease: &leaseKeeper{lease: struct{ Lease }{}, epoch: 1, until: began.Add(left)}}
			for _, a := range []cluster.Action{cluster.StartAlwaysUnits, cluster.StartLeaderUnits} {
				if err := h.act(t.Context(), a, cluster.Observation{Lease: cluster.Yes, LeaseEpoch: 1}); err == nil {
					t.Errorf("%s: no error", a)
				}
			}
			if took := time.Since(began); took != want {
				t.Errorf("with %s of the lease left: took %s, want %s", left, took, want)
			}
		})
	}
}

// A unit may well run while systemd hangs.
func TestAUnitOfUnknownStateIsNotCalledStopped(t *testing.T) {
	systemd := &limitedUnits{}
	systemd.hasJob = true
	u := newAppUnits(&Options{Units: systemd, Log: slog.New(slog.DiscardHandler)}, &viewCache{})
	_ = u.start(t.Context(), []string{"web"})
	if got, want := u.problem([]string{"web"}), "its unit web is starting or stopping, or systemd does not answer"; got != want {
		t.Errorf("the problem is %q, want %q", got, want)
	}
}
