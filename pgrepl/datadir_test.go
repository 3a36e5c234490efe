package pgrepl_test

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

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

// A logical walsender delays a fast shutdown until its client has confirmed all WAL. Some clients
// never do. The shutdown must still be clean, and send all WAL to the standby.
func TestStopServerEndsLogicalReplication(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.9.93", "127.10.9.94")
	a.sql(t, "create table notes (note text)")
	for _, slot := range []string{"reads", "hangs"} {
		c, err := pgconn.Connect(ctx, a.DSN()+" replication=database options='-c wal_sender_timeout=0'")
		must(t, err)
		_, err = c.Exec(ctx, "CREATE_REPLICATION_SLOT "+slot+" TEMPORARY LOGICAL test_decoding").ReadAll()
		must(t, err)
		c.Frontend().Send(&pgproto3.Query{String: "START_REPLICATION SLOT " + slot + " LOGICAL 0/0"})
		must(t, c.Frontend().Flush())
		defer c.Conn().Close()
		if slot == "reads" {
			go func() { _, _ = io.Copy(io.Discard, c.Conn()) }()
		}
	}
	a.sql(t, "insert into notes values (repeat('x', 20000000))")
	waitFor(t, "a walsender cannot send", func() bool {
		return a.query(t, `select count(*)::text from pg_stat_activity
			where wait_event = 'WalSenderWriteData' and query like '% hangs %'`) == "1"
	})

	_, err := a.Data.StopServer(ctx, time.Minute)
	must(t, err)
	control, err := a.Data.ControlData(ctx)
	if err != nil || control.State != "shut down" {
		t.Fatalf("not a clean shutdown: %q, %v", control.State, err)
	}
	if at, err := b.Replication.Detach(ctx); err != nil || at.LSN <= control.Checkpoint {
		t.Errorf("the standby is at %v and lacks the final checkpoint at %v: %v", at, control.Checkpoint, err)
	}
}
