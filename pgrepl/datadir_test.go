package pgrepl_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestStopServer(t *testing.T) {
	ctx := ctxOf(t)
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.71")
	stop := func(timeout time.Duration, want int) {
		t.Helper()
		if got := n.Data.ServerPID(); got != want {
			t.Fatalf("the server's PID is %d, want %d", got, want)
		}
		if got, err := n.Data.StopServer(ctx, timeout); got != want || err != nil {
			t.Fatalf("stopped %d, want %d: %v", got, want, err)
		}
	}
	stop(time.Hour, n.PID())
	if control, err := n.Data.ControlData(ctx); err != nil || control.State != "shut down" {
		t.Fatalf("not a clean shutdown: %q, %v", control.State, err)
	}
	stop(0, 0)

	// The server of an export is left alone.
	end, err := pgrepl.StartPrivate(ctx, n.Server)
	must(t, err)
	stop(0, 0)
	must(t, end())

	// A hung server is killed. The next one starts only if no backend is left.
	n.boot(t)
	n.Freeze(t)
	gone, cancel := context.WithCancel(ctx)
	cancel()
	if _, err := n.Data.StopServer(gone, time.Hour); !errors.Is(err, context.Canceled) {
		t.Fatalf("a canceled call returned %v", err)
	}
	time.Sleep(100 * time.Millisecond) // a kill would take effect
	if n.Data.ServerPID() == 0 {
		t.Fatal("a canceled call has killed the server before the timeout")
	}
	stop(time.Millisecond, n.PID())
	waitFor(t, "the postmaster is reaped", func() bool { return n.PID() == 0 })
	n.boot(t)
}
