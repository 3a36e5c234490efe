package main

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/understudy-ha/understudy/node"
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

func TestFenceDoesNotWaitForTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, units := slog.New(hungLog{until: t.Context().Done()}), &recordedUnits{}
		go fence(t.Context(), node.Fence{Postgres: "postgresql", Leader: []string{"mailer", "worker"}}, units, log)
		synctest.Wait()
		slices.Sort(units.calls)
		if want := []string{"kill postgresql", "stop mailer", "stop worker"}; !slices.Equal(units.calls, want) {
			t.Errorf("got %q, want %q", units.calls, want)
		}
	})
}
