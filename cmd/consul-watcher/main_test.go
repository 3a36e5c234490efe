package main

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/services"
)

// hungLog blocks each message until the test ends.
type hungLog struct {
	slog.Handler
	until <-chan struct{}
}

func (hungLog) Enabled(context.Context, slog.Level) bool    { return true }
func (l hungLog) Handle(context.Context, slog.Record) error { <-l.until; return nil }

type recordedUnits struct {
	node.Units
	mu    sync.Mutex
	calls []string
}

func (u *recordedUnits) record(call string) error {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.calls = append(u.calls, call)
	return nil
}

func (u *recordedUnits) Stop(_ context.Context, unit string) error { return u.record("stop " + unit) }

func (u *recordedUnits) Kill(_ context.Context, unit string, _ syscall.Signal) error {
	return u.record("kill " + unit)
}

// State says that the worker has left processes long ago.
func (*recordedUnits) State(_ context.Context, unit string) (services.State, error) {
	return services.State{Leftovers: unit == "worker"}, nil
}

func (u *recordedUnits) StopServer(context.Context, time.Duration) (int, error) {
	return 7, u.record("signal")
}

func TestFenceDoesNotWaitForTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, units := slog.New(hungLog{until: t.Context().Done()}), &recordedUnits{}
		go fence(t.Context(), node.Fence{Postgres: "postgresql", Leader: []string{"mailer", "worker"}}, units, units, new(sync.WaitGroup), log)
		synctest.Wait()
		slices.Sort(units.calls)
		if want := []string{"kill postgresql", "kill worker", "stop mailer", "stop worker"}; !slices.Equal(units.calls, want) {
			t.Errorf("got %q, want %q", units.calls, want)
		}
	})
}

// refusingUnits refuses a kill after a while.
type refusingUnits struct {
	node.Units
	after time.Duration
}

func (u refusingUnits) Kill(context.Context, string, syscall.Signal) error {
	time.Sleep(u.after)
	return errors.New("access denied")
}

func TestFenceWithoutSystemd(t *testing.T) {
	for _, after := range []time.Duration{0, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			pg, done := &recordedUnits{}, make(chan error)
			go func() {
				done <- fence(t.Context(), node.Fence{Postgres: "postgresql"}, refusingUnits{after: after}, pg, new(sync.WaitGroup), slog.New(slog.DiscardHandler))
			}()
			time.Sleep(100 * time.Millisecond)
			pg.mu.Lock()
			calls := slices.Clone(pg.calls)
			pg.mu.Unlock()
			if err := <-done; err == nil || !slices.Equal(calls, []string{"signal"}) {
				t.Errorf("systemd refuses after %s: the fence called %q, and returned %v", after, calls, err)
			}
		})
	}
}
