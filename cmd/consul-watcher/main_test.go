package main

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl/helper"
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
		log, units := &fenceLog{Logger: slog.New(hungLog{until: t.Context().Done()})}, &recordedUnits{}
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
				done <- fence(t.Context(), node.Fence{Postgres: "postgresql"}, refusingUnits{after: after}, pg, new(sync.WaitGroup), &fenceLog{Logger: slog.New(slog.DiscardHandler)})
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

func TestFailedFenceIsLoggedOnce(t *testing.T) {
	var out bytes.Buffer
	log := &fenceLog{Logger: slog.New(slog.NewTextHandler(&out, nil))}
	absent := helper.NewClient(t.TempDir() + "/socket")
	for range 3 {
		if fence(t.Context(), node.Fence{Postgres: "postgresql"}, refusingUnits{}, absent, new(sync.WaitGroup), log) == nil {
			t.Fatal("the fence has succeeded")
		}
	}
	for text, want := range map[string]int{"PostgreSQL killed": 0, "by signal": 1, "leader units by hand": 1} {
		if got := strings.Count(out.String(), text); got != want {
			t.Errorf("logged %q %d times, want %d:\n%s", text, got, want, &out)
		}
	}
}

// stuckUnits kills PostgreSQL, but cannot stop a unit.
type stuckUnits struct{ recordedUnits }

func (*stuckUnits) Stop(context.Context, string) error { return errors.New("access denied") }

func TestUnitThatDoesNotStopIsLogged(t *testing.T) {
	var out bytes.Buffer
	var stopping sync.WaitGroup
	log, units := &fenceLog{Logger: slog.New(slog.NewTextHandler(&out, nil))}, &stuckUnits{}
	err := fence(t.Context(), node.Fence{Postgres: "postgresql", Leader: []string{"mailer"}}, units, units, &stopping, log)
	stopping.Wait()
	if got := out.String(); err != nil || strings.Contains(got, "unit stopped") || !strings.Contains(got, "by hand") || !strings.Contains(got, "PostgreSQL killed") {
		t.Errorf("the fence returned %v, and logged:\n%s", err, got)
	}
}
