package pgrepl_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A detached standby receives no WAL while the primary keeps writing, even after a restart. The
// position that it reported stays final.
func TestDetach(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	a.sql(t, "create table notes (n int)")
	stop := writer(t, a)

	began := time.Now()
	at, err := b.Replication.Detach(ctx)
	must(t, err)
	t.Logf("detached from a primary that writes in %v", time.Since(began))
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the primary has written more", func() bool { return a.Monitor.Observe(ctx).Position.LSN > end+1000 })
	conf := filepath.Join(filepath.Dir(b.ConfigFile), "conf.d", "understudy-dynamic.conf")
	before, err := os.ReadFile(conf)
	must(t, err)
	if again, err := b.Replication.Detach(ctx); err != nil || again != at {
		t.Errorf("the detached standby moved from %v to %v: %v", at, again, err)
	}
	if after, err := os.ReadFile(conf); err != nil || !bytes.Equal(before, after) {
		t.Errorf("a second Detach rewrote the configuration: %s, %v", after, err)
	}
	o := b.Monitor.Observe(ctx)
	if o.Position != at || o.Receiver != "" || o.Upstream != "" || o.Ahead != nil {
		t.Errorf("after the detach: %+v", o)
	}

	b.Instance.Stop(t)
	b.boot(t)
	if again, err := b.Replication.Detach(ctx); err != nil || again.Timeline != at.Timeline || again.LSN > at.LSN || o.Replayed > again.LSN {
		t.Errorf("after a restart the position is %v, want %v: %v", again, at, err)
	}
	must(t, b.Replication.Follow(ctx, a.upstream()))
	b.waitStreaming(t)
	if ahead := b.Monitor.Observe(ctx).Ahead; ahead == nil || ahead.Abs() > time.Minute {
		t.Errorf("the upstream's clock offset is %v, want about zero on one machine", ahead)
	}
	stop()
	end = a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has caught up", func() bool { return b.Monitor.Observe(ctx).Position.LSN >= end })
}

// The final position includes WAL that was received but not replayed yet.
func TestDetachWhileReplayIsHeldUp(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-b"}, K: 1}))
	b.sql(t, "select pg_wal_replay_pause()")
	waitFor(t, "the replay is paused", func() bool { return b.query(t, "select pg_get_wal_replay_pause_state()") == "paused" })
	a.sql(t, "create table notes (n int)") // acknowledged by the standby
	acknowledged := a.Monitor.Observe(ctx).Position.LSN
	at, err := b.Replication.Detach(ctx)
	must(t, err)
	if at.LSN < acknowledged {
		t.Errorf("final position %v is before %v, which the standby has acknowledged", at, acknowledged)
	}
	if replayed := b.Monitor.Observe(ctx).Replayed; replayed >= acknowledged {
		t.Errorf("replayed to %v in spite of the pause", replayed)
	}
}

// writer writes rows until it is stopped.
func writer(t *testing.T, n *node) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	c, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer c.Close(context.Background())
		for ctx.Err() == nil {
			if _, err := c.Exec(ctx, "insert into notes values (1)"); err != nil {
				return
			}
		}
	}()
	stop = func() { cancel(); <-done }
	t.Cleanup(stop)
	return stop
}

// Without a running server, the methods still do what they can.
func TestStoppedStandby(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	b.Instance.Stop(t)
	if _, err := b.Replication.Detach(ctx); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Errorf("detach: %v", err)
	}
	if err := b.Replication.SetQuorum(ctx, cluster.Quorum{}); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Errorf("set quorum: %v", err)
	}
	b.boot(t)
	if o := b.Monitor.Observe(ctx); o.Upstream != "" || o.Receiver != "" || o.Quorum.K != 0 {
		t.Errorf("after the boot: got %+v, want no upstream and an empty quorum", o)
	}
	b.Instance.Stop(t)
	if err := b.Replication.Follow(ctx, a.upstream()); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Errorf("follow: %v", err)
	}
	b.boot(t)
	b.waitStreaming(t)
	if err := a.Replication.Follow(ctx, b.upstream()); !errors.Is(err, pgrepl.ErrNotStandby) {
		t.Errorf("Follow on a primary: got %v, want ErrNotStandby", err)
	}
	if _, err := a.Replication.Detach(ctx); !errors.Is(err, pgrepl.ErrNotStandby) {
		t.Errorf("Detach on a primary: got %v, want ErrNotStandby", err)
	}
	if o := a.Monitor.Observe(ctx); o.Quorum.K != 0 {
		t.Errorf("the refused follow changed the quorum of the primary to %v", o.Quorum)
	}
}

// A cascading standby confirms commits on the new timeline right after its upstream is promoted.
func TestCascadeContinues(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
	b := newStandby(t, ca, "node-b", "127.10.2.12", a)
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-c"}))
	c := newStandby(t, ca, "node-c", "127.10.2.13", b) // cloned from a standby
	b.waitReplica(t, "node-c")
	a.Kill(t)
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-c"}, K: 1}))
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	began := time.Now()
	b.sql(t, "create table notes (n int)")
	t.Logf("synchronous commit %v after the promotion", time.Since(began))
	if o := c.Monitor.Observe(ctx); o.Position.Timeline != 3 {
		waitFor(t, "the cascade is on timeline 3", func() bool { return c.Monitor.Observe(ctx).Position.Timeline == 3 })
	}
}

// After a fast shutdown of the primary, its standby has all WAL, including the shutdown checkpoint.
// The old primary then follows without a rewind.
func TestHandOver(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a"}))
	a.sql(t, "create table notes (n int)")
	writer(t, a)
	began := time.Now()
	must(t, a.Replication.Checkpoint(ctx))
	t.Logf("checkpoint %v", time.Since(began))
	must(t, a.Access.AllowClients(ctx, false))
	began = time.Now()
	a.Instance.Stop(t)
	t.Logf("fast stop %v", time.Since(began))
	control, err := a.Data.ControlData(ctx)
	must(t, err)
	if control.State != "shut down" {
		t.Errorf("the primary's state is %q, want shut down", control.State)
	}
	at, err := b.Replication.Detach(ctx)
	must(t, err)
	if at.LSN <= control.Checkpoint {
		t.Errorf("the standby is at %v and lacks the final checkpoint at %v", at, control.Checkpoint)
	}
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	began = time.Now()
	fork, err := b.Replication.Promote(ctx)
	must(t, err)
	t.Logf("promote %v", time.Since(began))
	history, err := b.Data.History(ctx, fork.Timeline)
	must(t, err)
	if !history.Contains(fork.Timeline, wal.Position{Timeline: control.Timeline, LSN: control.Checkpoint}) {
		t.Errorf("%v does not contain the final checkpoint %v", history, control.Checkpoint)
	}
	if err := a.Replication.Follow(ctx, b.upstream()); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Errorf("follow: %v", err)
	}
	a.boot(t)
	a.waitStreaming(t)
	if again, err := b.Replication.Promote(ctx); err != nil || again != fork {
		t.Errorf("promoting a primary gave %v instead of %v: %v", again, fork, err)
	}
}

// A query on the standby can delay replay, and thus a promotion, for max_standby_streaming_delay
// (30 s by default).
func TestPromoteEndsSessionsThatHoldUpReplay(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	a.sql(t, "create table notes (n int)")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the table", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	reader, err := pgx.Connect(ctx, b.DSN())
	must(t, err)
	defer reader.Close(ctx)
	_, err = reader.Exec(ctx, "begin; lock table notes in access share mode")
	must(t, err)
	a.sql(t, "drop table notes")
	waitFor(t, "the replay waits for the lock", func() bool {
		return b.query(t, "select count(*)::text from pg_stat_activity where backend_type = 'startup' and wait_event_type = 'Lock'") == "1"
	})
	_, err = b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	began := time.Now()
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	t.Logf("promoted in %v", time.Since(began))
	if _, err := reader.Exec(ctx, "select 1"); err == nil {
		t.Error("the session that blocked replay survived the promotion")
	}
}

// A server that is promoted before SetQuorum acknowledges no commit.
func TestUnsetQuorumLocksCommits(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	a.Kill(t)
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	done := make(chan error, 1)
	go func() {
		c, err := pgx.Connect(ctx, b.DSN())
		if err == nil {
			defer c.Close(ctx)
			_, err = c.Exec(ctx, "create table notes (n int)")
		}
		done <- err
	}()
	waitFor(t, "the commit waits", func() bool {
		return b.query(t, "select count(*)::text from pg_stat_activity where wait_event = 'SyncRep'") == "1"
	})
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	must(t, <-done)
}

// This test shows on real servers what handler-runner must prevent. PostgreSQL accepts a diverged
// standby. If that standby is synchronous, no commit waits until the primary's WAL passes the
// standby's own.
func TestDivergedStandbyIsTrusted(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.9.41", "127.10.9.42")
	a.sql(t, "create table notes as select generate_series(1, 1000) n")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the rows", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	a.sql(t, "insert into notes select generate_series(1, 20000)")
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a"}))
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-a"}, K: 1}))
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	a.Instance.Stop(t)
	a.boot(t)

	must(t, a.Replication.Follow(ctx, b.upstream()))
	waitFor(t, "the diverged standby is connected", func() bool {
		return strings.Contains(b.Log(t), `standby "node-a" is now a candidate for quorum synchronous standby`)
	})
	must(t, b.Access.AllowClients(ctx, true))
	a.Instance.Stop(t)
	b.sql(t, "insert into notes values (0)") // waits for nobody
	if o := b.Monitor.Observe(ctx); len(o.Replicas) != 0 || o.Quorum.K != 1 {
		t.Errorf("committed with the standbys %v and the quorum %v", o.Replicas, o.Quorum)
	}
}

// PostgreSQL wakes every replication session with every commit, so a streaming standby keeps none.
func TestStreamingStandbyIsObservedWithPlainSQL(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.241", "127.10.2.242")
	a.sql(t, "create table notes (n int)")
	waitFor(t, "the standby has no replication session", func() bool {
		return b.Monitor.Observe(ctx).Position == a.Monitor.Observe(ctx).Position && b.query(t, "select count(*)::text from pg_stat_replication") == "0"
	})
	b.sql(t, "select pg_wal_replay_pause()")
	a.sql(t, "insert into notes select generate_series(1, 1000)")
	waitFor(t, "its position counts WAL that is not replayed", func() bool {
		o := b.Monitor.Observe(ctx)
		return o.Position == a.Monitor.Observe(ctx).Position && o.Replayed < o.Position.LSN
	})
}

// Only the startup process starts a WAL receiver, or moves it to a new timeline. So a standby whose
// replay is blocked confirms no commit of the node that has won an election.
func TestUnblockReplayLetsTheLoserStream(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.9.81")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
	b, c := newStandby(t, ca, "node-b", "127.10.9.82", a), newStandby(t, ca, "node-c", "127.10.9.83", a)
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-c"}))
	c.sql(t, "alter system set max_standby_streaming_delay = -1")
	c.sql(t, "alter system set max_standby_archive_delay = -1")
	c.sql(t, "select pg_reload_conf()")
	replayed := func(n *node) {
		end := a.Monitor.Observe(ctx).Position.LSN
		waitFor(t, n.name+" has replayed", func() bool { return n.Monitor.Observe(ctx).Replayed >= end })
	}
	read := func(table string) *pgx.Conn {
		reader, err := pgx.Connect(ctx, c.DSN())
		must(t, err)
		t.Cleanup(func() { reader.Close(context.Background()) })
		_, err = reader.Exec(ctx, "begin; select from "+table)
		must(t, err)
		return reader
	}
	// unblock does what handler-runner does in each round, until c streams on the timeline.
	unblock := func(tl wal.Timeline) {
		waitFor(t, "c streams", func() bool {
			o := c.Monitor.Observe(ctx)
			if o.ReplayConflict && !o.Streaming() {
				must(t, c.Replication.UnblockReplay(ctx, false))
			}
			return o.Streaming() && o.Position.Timeline == tl
		})
	}
	const waits = "select count(*)::text from pg_stat_activity where backend_type = 'startup' and wait_event_type = 'Lock'"
	a.sql(t, "create table first (n int); create table second (n int)")
	replayed(c)

	// A query blocks replay before the election, which ends the receiver.
	reader := read("first")
	must(t, c.Replication.UnblockReplay(ctx, false))
	must(t, reader.Ping(ctx)) // it blocks nothing yet
	a.sql(t, "drop table first")
	waitFor(t, "replay waits for the lock", func() bool { return c.query(t, waits) == "1" })
	_, err := c.Replication.Detach(ctx)
	must(t, err)
	must(t, c.Replication.Follow(ctx, b.upstream()))
	if o := c.Monitor.Observe(ctx); o.Receiver != "" {
		t.Fatalf("a receiver runs although replay is blocked: %+v", o)
	}
	unblock(2)

	// A query blocks the winner's last WAL. The receiver then waits at the end of the old timeline.
	read("second")
	a.sql(t, "drop table second")
	replayed(b)
	waitFor(t, "replay waits for the lock", func() bool { return c.query(t, waits) == "1" })
	a.Kill(t)
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-c"}, K: 1}))
	fork, err := b.Replication.Promote(ctx)
	must(t, err)
	waitFor(t, "the receiver waits", func() bool { return c.Monitor.Observe(ctx).Receiver == "waiting" })
	unblock(fork.Timeline)

	// An operator's pause ends only on request.
	c.sql(t, "select pg_wal_replay_pause()")
	b.sql(t, "create table third (n int)")
	waitFor(t, "replay pauses", func() bool { return c.Monitor.Observe(ctx).ReplayPaused })
	_, err = c.Replication.Detach(ctx)
	must(t, err)
	must(t, c.Replication.Follow(ctx, b.upstream()))
	must(t, c.Replication.UnblockReplay(ctx, false))
	if o := c.Monitor.Observe(ctx); !o.ReplayPaused || o.Receiver != "" {
		t.Fatalf("want a pause and no receiver: %+v", o)
	}
	must(t, c.Replication.UnblockReplay(ctx, true))
	c.waitStreaming(t)
}

// After a restart, a standby knows its position only when it has replayed all its WAL. A client
// that blocks replay, and reconnects at once, must not keep it from answering.
func TestDetachEndsSessionsThatHideThePosition(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.9.91", "127.10.9.92")
	b.sql(t, "alter system set max_standby_streaming_delay = -1")
	b.sql(t, "alter system set max_standby_archive_delay = -1")
	a.sql(t, "create table notes (n int)")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the table", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	b.sql(t, "select pg_wal_replay_pause()")
	waitFor(t, "replay pauses", func() bool { return b.query(t, "select pg_get_wal_replay_pause_state()") == "paused" })
	// After the restart, the delay holds the backlog until the client has connected.
	b.sql(t, "alter system set recovery_min_apply_delay = '1h'")
	for range 4 {
		a.sql(t, "insert into notes select generate_series(1, 20000)")
		a.sql(t, "truncate notes")
	}
	end = a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the backlog", func() bool { return b.Monitor.Observe(ctx).Position.LSN >= end })
	b.Instance.Stop(t)
	b.boot(t)

	reading, stop := context.WithCancel(ctx)
	var reader sync.WaitGroup
	defer reader.Wait()
	defer stop()
	reader.Go(func() {
		for reading.Err() == nil {
			if c, err := pgx.Connect(reading, b.DSN()); err == nil {
				_, _ = c.Exec(reading, "select pg_sleep(900), (select count(*) from notes)")
				c.Close(ctx)
			}
		}
	})
	waitFor(t, "the client reads", func() bool {
		return b.query(t, "select count(*)::text from pg_stat_activity where wait_event = 'PgSleep'") == "1"
	})
	b.sql(t, "alter system reset recovery_min_apply_delay")
	b.sql(t, "select pg_reload_conf()")
	waitFor(t, "replay waits for the client", func() bool { return b.Monitor.Observe(ctx).ReplayConflict })
	if received := b.query(t, "select coalesce(pg_last_wal_receive_lsn()::text, '')"); received != "" {
		t.Fatalf("the standby knows that it has received %s", received)
	}

	if at, err := b.Replication.Detach(ctx); err != nil || at.LSN < end {
		t.Errorf("the final position is %v, want at least %v: %v", at, end, err)
	}
}
