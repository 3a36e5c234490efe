package pgrepl_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Open sessions still answer while the postmaster is frozen, but no client can connect.
func TestFrozenPostmasterFailsTheCheck(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	pgrepl.LogInEvery(a.Monitor, 500*time.Millisecond)
	must(t, a.Monitor.Query(ctx))
	pid := a.PID()
	must(t, syscall.Kill(pid, syscall.SIGSTOP))
	defer func() { _ = syscall.Kill(pid, syscall.SIGCONT) }()
	var err error
	must(t, wait.Until(ctx, 50*time.Millisecond, func() (bool, error) { err = a.Monitor.Query(ctx); return err != nil, nil }))
	if !strings.Contains(err.Error(), "admits no new session") {
		t.Errorf("got %v", err)
	}
	must(t, syscall.Kill(pid, syscall.SIGCONT))
	must(t, wait.Retry(ctx, 50*time.Millisecond, func() error { return a.Monitor.Query(ctx) }))
}

// All other commits wait for the frozen session, while queries still get answers.
func TestSessionThatHangsWhileItWritesWALIsObserved(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	commitForEver := func(table, settings string) (pid int) {
		a.sql(t, "create table "+table+" ()")
		c, err := pgconn.Connect(ctx, a.DSN()+" "+settings)
		must(t, err)
		t.Cleanup(func() { _ = c.Conn().Close() })
		c.Exec(context.Background(), "do $$ begin loop insert into "+table+" default values; commit; end loop; end $$")
		return int(c.PID())
	}
	pid := commitForEver("frozen", "commit_siblings=0 commit_delay=100000") // it sleeps while it holds the lock
	commitForEver("waiting", "")
	defer func() { _ = syscall.Kill(pid, syscall.SIGCONT) }()
	// If the flush position moves, the session was frozen without the lock. Then try again.
	must(t, wait.Until(ctx, 50*time.Millisecond, func() (bool, error) {
		must(t, syscall.Kill(pid, syscall.SIGSTOP))
		o := a.Monitor.Observe(ctx)
		frozenAt := o.Position
		must(t, wait.Until(ctx, 50*time.Millisecond, func() (bool, error) {
			o = a.Monitor.Observe(ctx)
			return o.WALHangs || o.Position != frozenAt, nil
		}))
		if o.WALHangs {
			return true, nil
		}
		return false, syscall.Kill(pid, syscall.SIGCONT)
	}))
	must(t, a.Monitor.Query(ctx))
	must(t, syscall.Kill(pid, syscall.SIGCONT))
	must(t, wait.Until(ctx, 50*time.Millisecond, func() (bool, error) {
		o := a.Monitor.Observe(ctx)
		return o.State == pgrepl.StateUp && !o.WALHangs, nil
	}))
}

// Such a standby still confirms commits, so elections need its answer.
func TestStandbyThatStopsLoginsMustRestart(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	must(t, a.Setup.EnsureRoles(ctx))
	a.prepare(t)
	a.boot(t)
	pgrepl.LogInEvery(a.Monitor, 200*time.Millisecond)
	mustRestart := func() (bool, error) {
		o := a.Monitor.Observe(ctx)
		o.PID = a.Data.ServerPID()
		return a.Monitor.HasStoppedLogins(o), nil
	}
	if yes, _ := mustRestart(); yes {
		t.Error("a healthy standby must restart")
	}
	must(t, syscall.Kill(a.PID(), syscall.SIGSTOP))
	must(t, wait.Until(ctx, 50*time.Millisecond, mustRestart))
	a.Kill(t)
	a.boot(t)
	if yes, _ := mustRestart(); yes {
		t.Error("the next server must restart too")
	}
}

// A failover does not cure a lock on a catalog: the standbys have replayed it, and would keep it.
func TestLockedCatalogPassesTheCheck(t *testing.T) {
	t.Parallel()
	for _, catalogs := range []string{"pg_authid", "pg_class, pg_type, pg_attribute"} {
		t.Run(catalogs, func(t *testing.T) {
			t.Parallel()
			ctx := ctxOf(t)
			a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
			const interval = 200 * time.Millisecond
			pgrepl.LogInEvery(a.Monitor, interval)
			must(t, a.Monitor.Query(ctx))
			c, err := pgx.Connect(ctx, a.DSN())
			must(t, err)
			defer c.Close(ctx)
			for _, sql := range []string{"vacuum full " + catalogs, "begin; lock " + catalogs} { // the first empties the caches
				_, err = c.Exec(ctx, sql)
				must(t, err)
			}
			for range 12 { // more than maxFailedLogins
				try, cancel := context.WithTimeout(ctx, interval)
				a.Monitor.Observe(try) // loses its session
				<-try.Done()
				cancel()
				must(t, a.Monitor.Query(ctx))
			}
		})
	}
}

// Elections repeat Detach with a short timeout. If each try began a new change, none would ever end
// on a slow disk. Here a frozen postmaster delays the change.
func TestRepeatedChangeIsWrittenOnce(t *testing.T) {
	t.Parallel()
	_, b := newPair(t, "127.10.2.11", "127.10.2.12")
	before, err := pgrepl.Generation(b.Server)
	must(t, err)
	b.Monitor.Observe(ctxOf(t)) // leaves a session in the pool
	pid := b.PID()
	must(t, syscall.Kill(pid, syscall.SIGSTOP))
	defer func() { _ = syscall.Kill(pid, syscall.SIGCONT) }()
	for range 3 {
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		_, _ = b.Replication.Detach(ctx)
		cancel()
	}
	must(t, syscall.Kill(pid, syscall.SIGCONT))
	_, err = b.Replication.Detach(ctxOf(t))
	must(t, err)
	if after, err := pgrepl.Generation(b.Server); after != before+1 {
		t.Errorf("the file was written %d times, want once: %v", after-before, err)
	}
}

// Such a standby cannot reconnect, and in sync_mode strict the winner of an election waits for it.
// Here max_standby_streaming_delay is over, so replay shows no wait event.
func TestHungSessionDoesNotBlockReplayForEver(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	b.sql(t, "alter system set max_standby_streaming_delay = 0")
	b.sql(t, "select pg_reload_conf()")
	a.sql(t, "create table notes (n int)")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the table", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	pgtest.HangSession(t, b.DSN(), "begin; select from notes")
	a.sql(t, "drop table notes")
	waitFor(t, "replay waits for the session", func() bool {
		return b.query(t, "select count(*)::text from pg_locks where not granted") == "1"
	})
	at, err := b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.Replication.Follow(ctx, a.upstream()))

	pgrepl.SetExitTimeout(b.Replication, time.Hour)
	for range 2 {
		must(t, b.Replication.UnblockReplay(ctx, false))
	}
	pgrepl.SetExitTimeout(b.Replication, 0)
	if err := b.Replication.UnblockReplay(ctx, false); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Fatalf("got %v, want a killed server", err)
	}
	b.Kill(t)
	b.boot(t)
	waitFor(t, "the standby streams", func() bool {
		o := b.Monitor.Observe(ctx)
		return o.Streaming() && o.Position.LSN >= at.LSN
	})
}

// Such a standby may be the only one with the last commits, so elections need its answer.
func TestHungReceiverDoesNotBlockDetachForEver(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	a.sql(t, "create table notes (n int)")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the table", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	receiver, err := strconv.Atoi(b.query(t, "select pid::text from pg_stat_wal_receiver"))
	must(t, err)
	must(t, syscall.Kill(receiver, syscall.SIGSTOP))
	pgrepl.SetExitTimeout(b.Replication, 300*time.Millisecond)
	waitFor(t, "the server is killed", func() bool {
		brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond) // as in an election
		defer cancel()
		if _, err := b.Replication.Detach(brief); err == nil {
			t.Fatal("the position counts as final while the receiver is there")
		}
		return b.Data.ServerPID() == 0
	})
	b.Kill(t)
	b.boot(t)
	if at, err := b.Replication.Detach(ctx); err != nil || at.LSN < end {
		t.Errorf("got %s, want at least %s: %v", at, end, err)
	}
}

// A session that hangs without blocking replay is no reason to kill the server at a later conflict.
func TestHungSessionIsHarmlessWhileReplayAdvances(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	b.sql(t, "alter system set max_standby_streaming_delay = -1")
	b.sql(t, "select pg_reload_conf()")
	pgtest.HangSession(t, b.DSN(), "select")
	pgrepl.SetExitTimeout(b.Replication, 0)
	for _, table := range []string{"notes", "tags"} {
		a.sql(t, "create table "+table+" (n int)")
		end := a.Monitor.Observe(ctx).Position.LSN
		waitFor(t, "the standby has the table", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
		c, err := pgx.Connect(ctx, b.DSN())
		must(t, err)
		defer c.Close(ctx)
		_, err = c.Exec(ctx, "begin; select from "+table)
		must(t, err)
		a.sql(t, "drop table "+table)
		waitFor(t, "replay waits for the session", func() bool { return b.Monitor.Observe(ctx).ReplayConflict })
		must(t, b.Replication.UnblockReplay(ctx, false))
	}
}

// A fast shutdown waits for all sessions, and handler-runner starts only a server that has stopped.
func TestHungSessionDoesNotBlockARestart(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	pgtest.HangSession(t, b.DSN(), "select")
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.Replication.SkipTimelines(ctx, 1)) // as an aborted promotion has
	pgrepl.SetExitTimeout(b.Replication, 100*time.Millisecond)
	if err := b.Replication.Follow(ctx, a.upstream()); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Fatalf("got %v, want a stopped server", err)
	}
	b.Kill(t)
}

// An election waits only briefly for a node's answer. The kill must follow even so.
func TestHungSessionDoesNotOutlastAnAbandonedRestart(t *testing.T) {
	t.Parallel()
	_, b := newPair(t, "127.10.2.11", "127.10.2.12")
	pgtest.HangSession(t, b.DSN(), "select")
	pgrepl.SetExitTimeout(b.Replication, 100*time.Millisecond)
	gone, cancel := context.WithCancel(ctxOf(t))
	cancel()
	if err := pgrepl.ShutDown(gone, b.Replication); !errors.Is(err, context.Canceled) {
		t.Fatalf("got %v, want the caller's cancellation", err)
	}
	waitFor(t, "the server has ended", func() bool { return b.Data.ServerPID() == 0 })
	b.Kill(t)
}

// The probe writes only beside the data directory.
func TestPreflightRefusesWALElsewhere(t *testing.T) {
	t.Parallel()
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	dir, elsewhere := a.DataDir+"/pg_wal", a.DataDir+".wal"
	must(t, errors.Join(os.Rename(dir, elsewhere), os.Symlink(elsewhere, dir), exec.Command("chown", "-h", "--reference", elsewhere, dir).Run()))
	if got := a.Setup.Preflight(ctxOf(t)); len(got) != 1 || !strings.Contains(got[0].What, "pg_wal is a symbolic link") {
		t.Errorf("got %q", got)
	}
}
