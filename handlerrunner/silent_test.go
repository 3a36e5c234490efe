package handlerrunner

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// delayedUnits needs the same time for each call. No unit runs afterwards.
type delayedUnits struct {
	Units
	takes time.Duration
}

func (u *delayedUnits) Stop(ctx context.Context, _ string) error { return wait.Sleep(ctx, u.takes) }
func (u *delayedUnits) Kill(ctx context.Context, _ string) error { return wait.Sleep(ctx, u.takes) }

func (u *delayedUnits) Observe(ctx context.Context, _ string) (UnitState, error) {
	return UnitState{Running: cluster.No}, wait.Sleep(ctx, u.takes)
}

// signaledServer is a server of unknown state that stops at the first signal.
type signaledServer struct {
	Postgres
	stoppedAt atomic.Pointer[time.Time]
}

func (*signaledServer) Observe(context.Context) (cluster.Database, error) {
	return cluster.Database{}, nil
}

func (s *signaledServer) StopServer(ctx context.Context, _ time.Duration) (int, error) {
	if now := time.Now(); ctx.Err() != nil || !s.stoppedAt.CompareAndSwap(nil, &now) {
		return 0, ctx.Err()
	}
	return unitPID, nil
}

// withSystemd runs a test on a node whose systemd needs some time for each call.
func withSystemd(t *testing.T, takes time.Duration, test func(*testing.T, context.Context, *Options)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), actionTimeout)
		defer cancel()
		test(t, ctx, &Options{Kind: cluster.Manager, Postgres: &signaledServer{},
			Units: &delayedUnits{takes: takes}, Log: slog.New(slog.DiscardHandler)})
	})
}

func TestFenceWithSilentSystemd(t *testing.T) {
	withSystemd(t, time.Hour, func(t *testing.T, ctx context.Context, o *Options) {
		began := time.Now()
		err := (&localDatabase{Options: o}).fence(ctx, fenceTimeout)
		if took := time.Since(began); err != nil || took > 2*time.Second {
			t.Errorf("the fence took %s, and returned %v", took, err)
		}
		if at := o.Postgres.(*signaledServer).stoppedAt.Load(); at == nil || at.Sub(began) > 100*time.Millisecond {
			t.Errorf("the fence began at %v, and the server stopped at %v", began, at)
		}
	})
}

func TestFenceSendsNoSignalIfSystemdAnswers(t *testing.T) {
	withSystemd(t, time.Millisecond, func(t *testing.T, ctx context.Context, o *Options) {
		err := (&localDatabase{Options: o}).fence(ctx, fenceTimeout)
		time.Sleep(time.Second)
		if at := o.Postgres.(*signaledServer).stoppedAt.Load(); err != nil || at != nil {
			t.Errorf("the fence returned %v, and sent a signal at %v", err, at)
		}
	})
}

func TestObservationWithSilentSystemd(t *testing.T) {
	withSystemd(t, time.Hour, func(t *testing.T, ctx context.Context, o *Options) {
		began := time.Now()
		db := (&localDatabase{Options: o}).observe(ctx)
		if took := time.Since(began); took > observeTimeout || db.Running != cluster.Unknown {
			t.Errorf("the observation took %s; running: %v", took, db.Running)
		}
	})
}

func TestStoppedUnitWithSilentSystemd(t *testing.T) {
	withSystemd(t, time.Millisecond, func(t *testing.T, ctx context.Context, o *Options) {
		u := newAppUnits(o, nil)
		if err := u.stopOne(ctx, leaderUnit); err != nil {
			t.Fatal(err)
		}
		o.Units.(*delayedUnits).takes = time.Hour
		for round := range 3 {
			began := time.Now()
			err := u.stopOne(ctx, leaderUnit)
			if took := time.Since(began); took > observeTimeout {
				t.Errorf("round %d took %s, and returned %v", round, took, err)
			}
		}
	})
}
