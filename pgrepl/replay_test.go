package pgrepl_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// restartAsPrimary restarts the server and makes it the primary again.
func (n *node) restartAsPrimary(t *testing.T) {
	t.Helper()
	n.Stop(t)
	n.boot(t)
	_, err := n.Replication.Promote(ctxOf(t))
	must(t, err)
}

func TestLimitsAreRaisedWhateverSetsThem(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.9.11", "127.10.9.12")
	b.sql(t, "alter system set max_connections = 110")
	b.Parameters = map[string]string{"max_locks_per_transaction": "64"}
	must(t, b.Setup.Prepare(ctx))
	limits := map[string]string{"max_connections": "300", "max_locks_per_transaction": "70", "max_wal_senders": "21",
		"max_prepared_transactions": "2", "max_worker_processes": "9"}
	for name, value := range limits {
		a.sql(t, "alter system set "+name+" = "+value)
	}
	a.restartAsPrimary(t)
	waitFor(t, "replay pauses", func() bool { return b.Monitor.Observe(ctx).LowLimit == "max_connections" })
	a.Kill(t)

	b.Stop(t)
	must(t, b.Settings.RaiseLimits(ctx))
	b.boot(t)
	_, err := b.Replication.Promote(ctx)
	must(t, err)
	for name, want := range limits {
		if got := b.query(t, "show "+name); got != want {
			t.Errorf("%s is %s, want %s", name, got, want)
		}
	}
}

// PostgreSQL does not start with more slots on disk than max_replication_slots.
func TestLimitIsRaisedToSlotsOnDisk(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.11")
	a.sql(t, "select pg_create_physical_replication_slot('feed' || i) from generate_series(1, 3) i")
	file := filepath.Join(filepath.Dir(a.ConfigFile), "conf.d", "zz.conf")
	// The raised value outlives the operator's, so it must leave slots free.
	for _, text := range []string{"max_replication_slots = 2\n", ""} {
		must(t, os.WriteFile(file, []byte(text), 0o644))
		a.Stop(t)
		must(t, a.Replication.PrepareStart(ctxOf(t)))
		a.boot(t)
		if got := a.query(t, "select (current_setting('max_replication_slots')::int - count(*))::text from pg_replication_slots"); got != "67" {
			t.Errorf("with %q, %s slots are free, want 64 and the three that an active node needs", text, got)
		}
	}
}

// A standby starts with too few free slots for the other managers. Its promotion would then fail.
func TestLimitIsRaisedToTheNumberOfManagers(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.12")
	restart := func(cause string) {
		if limit := a.Monitor.Observe(ctx).LowLimit; limit != "max_replication_slots" {
			t.Errorf("with %s, LowLimit is %q, want max_replication_slots", cause, limit)
		}
		a.Stop(t)
		must(t, a.Replication.PrepareStart(ctx))
		a.boot(t)
		must(t, a.Replication.EnsureSlots(ctx, "2", []string{"node-b", "node-c"}))
		if limit := a.Monitor.Observe(ctx).LowLimit; limit != "" {
			t.Errorf("with %s, LowLimit is %s after a restart, want it empty", cause, limit)
		}
		must(t, a.Replication.EnsureSlots(ctx, "", nil))
	}
	a.sql(t, "alter system set max_replication_slots = 1")
	a.Stop(t)
	a.boot(t)
	restart("a low limit")
	a.sql(t, `select pg_create_physical_replication_slot('feed' || i)
		from generate_series(2, current_setting('max_replication_slots')::int) i`)
	restart("the slots of others")

	// A restart would drop these, and so raise nothing.
	c, err := pgx.Connect(ctx, a.DSN())
	must(t, err)
	defer c.Close(ctx)
	_, err = c.Exec(ctx, `select pg_create_physical_replication_slot('backup' || i, temporary => true)
		from generate_series(1, current_setting('max_replication_slots')::int - (select count(*) from pg_replication_slots)) i`)
	must(t, err)
	if limit := a.Monitor.Observe(ctx).LowLimit; limit != "" {
		t.Errorf("with temporary slots, LowLimit is %s, want it empty", limit)
	}
}

// The replay of DROP DATABASE waits for every session, however long. A session does not react while
// its client reads nothing.
func TestClientThatDoesNotReadBlocksReplay(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.9.23", "127.10.9.24")
	a.sql(t, "create database scratch")
	// The buffers of TCP would grow, and let the session continue once more.
	reader, err := pgx.Connect(ctx, fmt.Sprintf("host=%s port=%d user=postgres", b.Config.SocketDir, b.Config.Port))
	must(t, err)
	defer reader.PgConn().Conn().Close()
	reader.PgConn().Exec(t.Context(), "select repeat('x', 100000) from generate_series(1, 10000)")
	waits := func(event string) func() bool {
		return func() bool {
			return b.query(t, "select count(*)::text from pg_stat_activity where wait_event = '"+event+"'") == "1"
		}
	}
	waitFor(t, "the session waits for its client", waits("ClientWrite"))
	a.sql(t, "drop database scratch")
	waitFor(t, "replay waits for the session", waits("ProcSignalBarrier"))
	end, err := b.Replication.Detach(ctx)
	must(t, err)
	if !b.Monitor.Observe(ctx).ReplayConflict {
		t.Fatal("the observation does not show that a session blocks replay")
	}
	must(t, b.Replication.UnblockReplay(ctx, false))
	waitFor(t, "replay continues", func() bool { return b.Monitor.Observe(ctx).Replayed >= end.LSN })
}

func TestObserveReportsWhatBlocksReplay(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.9.21", "127.10.9.22")
	b.sql(t, "select pg_wal_replay_pause()")
	a.sql(t, "create table report (n int)")
	waitFor(t, "replay pauses", func() bool { return b.Monitor.Observe(ctx).ReplayPaused })
	if limit := b.Monitor.Observe(ctx).LowLimit; limit != "" {
		t.Errorf("LowLimit is %s after an operator's pause, want it empty", limit)
	}
	b.sql(t, "select pg_wal_replay_resume()")
	waitFor(t, "the table arrives", func() bool { return b.query(t, "select (to_regclass('report') is not null)::text") == "true" })

	reader, err := pgx.Connect(ctx, b.DSN())
	must(t, err)
	defer reader.Close(ctx)
	_, err = reader.Exec(ctx, "begin; select from report")
	must(t, err)
	a.sql(t, "drop table report")
	waitFor(t, "the query blocks replay while WAL streams", func() bool {
		o := b.Monitor.Observe(ctx)
		return o.ReplayConflict && o.Streaming()
	})
	a.Stop(t)
	waitFor(t, "the query blocks replay", func() bool { return b.Monitor.Observe(ctx).ReplayConflict })
}

func TestObserveShowsReplayBeforeSessionsAreAdmitted(t *testing.T) {
	t.Parallel()
	_, b := newPair(t, "127.10.9.31", "127.10.9.32")
	b.Stop(t)
	must(t, os.WriteFile(filepath.Join(filepath.Dir(b.Instance.ConfigFile), "conf.d", "z.conf"), []byte("hot_standby = off\n"), 0o644))
	b.Launch(t)
	waitFor(t, "the replay position is visible", func() bool {
		o := b.Monitor.Observe(t.Context())
		return o.State == pgrepl.StateStarting && o.Replayed > 0
	})
}

func TestPartialRecordPastTheForkNeedsNoRewind(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.9.41")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
	b, c := newStandby(t, ca, "node-b", "127.10.9.42", a), newStandby(t, ca, "node-c", "127.10.9.43", a)
	// The WAL writer flushes only whole pages of this record. Nothing else may flush the rest.
	a.sql(t, "alter system set autovacuum = off")
	a.sql(t, "select pg_reload_conf()")
	writer, err := strconv.Atoi(a.query(t, "select pid::text from pg_stat_activity where backend_type = 'background writer'"))
	must(t, err)
	must(t, syscall.Kill(writer, syscall.SIGSTOP))
	a.sql(t, "select pg_logical_emit_message(false, 'large', repeat('x', 2000000))")
	for _, standby := range []*node{b, c} {
		waitFor(t, "a part of the record arrives", func() bool { o := standby.Monitor.Observe(ctx); return o.Position.LSN > o.Replayed+1000000 })
	}
	a.Kill(t)
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-c"}))
	fork, err := b.Replication.Promote(ctx)
	must(t, err)
	if at, err := c.Replication.Detach(ctx); err != nil || at.LSN <= fork.LSN {
		t.Fatalf("c is at %s, and the fork at %s: %v", at, fork, err)
	}

	c.Stop(t)
	if err := c.Copier.Rewind(ctx, b.upstream(), nil); !errors.Is(err, pgrepl.ErrNotDiverged) || !c.Data.Complete() {
		t.Fatalf("rewind: %v; complete: %v", err, c.Data.Complete())
	}
	c.boot(t)
	if at, err := c.Replication.Detach(ctx); err != nil || at.LSN > fork.LSN {
		t.Fatalf("after a restart c is at %s, and the fork at %s: %v", at, fork, err)
	}
	must(t, c.Replication.Follow(ctx, b.upstream()))
	waitFor(t, "c is on the new timeline", func() bool { return c.Monitor.Observe(ctx).Position.Timeline == fork.Timeline })
}

func TestCheckCompatibility(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.51")
	check := func() string {
		mismatch, err := a.Monitor.CheckCompatibility(ctx)
		must(t, err)
		return mismatch
	}
	a.sql(t, "create collation old (provider = icu, locale = 'de', version = '1.0')")
	if got := check(); got != "" {
		t.Errorf("got a mismatch although no index uses the collation: %s", got)
	}
	a.sql(t, "create table names (name text collate old primary key)")
	a.sql(t, "create database shop template template0 locale_provider icu icu_locale 'de' collation_version '2.0'")
	for _, want := range []string{"collation old of database postgres", "default collation of database shop", "not 2.0", "REINDEX"} {
		if got := check(); !strings.Contains(got, want) {
			t.Errorf("%q is missing: %s", want, got)
		}
	}
	a.sql(t, "alter collation old refresh version; alter database shop refresh collation version")
	if got := check(); got != "" {
		t.Errorf("got a mismatch after the refresh: %s", got)
	}
}

func TestPreparedTransactions(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.61")
	a.sql(t, "alter system set max_prepared_transactions = 2")
	a.restartAsPrimary(t)
	a.sql(t, "create table orders (id int primary key)")
	fork := a.Monitor.Observe(ctx).Position
	a.sql(t, "begin; insert into orders values (1); prepare transaction 'order-1'")
	must(t, a.Access.AllowClients(ctx, false))
	if err := a.Divergence.Keep(ctx); err == nil || !strings.Contains(err.Error(), "prepared transaction") {
		t.Errorf("a promotion must not wait for a slot: %v", err)
	}
	a.Stop(t)
	sum := a.export(t, fork, filepath.Join(t.TempDir(), "divergence"))
	if sum.Complete || sum.Physical == "" || !strings.Contains(strings.Join(sum.Missing, " "), "order-1") {
		t.Errorf("the export must name the transaction and keep the data directory: %+v", sum)
	}
}

// The kept database has a transaction that was prepared before the fork, so the export needs no
// copy for it. In strict, clients may wait for that copy.
func TestExportIgnoresTransactionPreparedBeforeFork(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.169")
	n.sql(t, "alter system set max_prepared_transactions = 2")
	n.restartAsPrimary(t)
	n.sql(t, "create table orders (id int primary key)")
	must(t, n.Divergence.Keep(ctxOf(t)))
	n.sql(t, "begin; insert into orders values (1); prepare transaction 'order-1'")
	fork := n.Monitor.Observe(ctxOf(t)).Position
	n.sql(t, "insert into orders values (2)")
	n.Stop(t)
	if sum := n.export(t, fork, t.TempDir()); !sum.Complete || sum.Physical != "" || sum.Changes != 1 {
		t.Errorf("got %+v, want a complete export of one change, without a copy", sum)
	}
}

// Any role can name a prepared transaction, and pg_waldump prints the line breaks of the name.
func TestNameOfPreparedTransactionForgesNoRecord(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.161")
	n.sql(t, "alter system set max_prepared_transactions = 2")
	n.restartAsPrimary(t)
	n.sql(t, "create table orders (id int primary key)")
	fork := n.forkHere(t)
	const end = ": 2026-01-01 00:00:00.000000 UTC\n" // like the end of a PREPARE record
	names := []string{
		"order-1",
		strings.Repeat("\n", 199),
		end + "rmgr: Heap tx: 9, lsn: F/0, desc: INSERT rel 1/5/16384\n" +
			"rmgr: Transaction tx: 9, lsn: F/0, desc: COMMIT 2099-01-01 00:00:00.000000 UTC\n",
		end + "rmgr: LogicalMessage len (rec/tot): 1/999999999999, tx: 0, lsn: 0/1, desc: \n",
	}
	for i, name := range names {
		n.sql(t, fmt.Sprintf("begin; insert into orders values (%d); prepare transaction '%s'", i, name))
		n.sql(t, "commit prepared '"+name+"'")
	}
	times, err := n.Divergence.CommitTimes(ctxOf(t), fork.LSN)
	must(t, err)
	n.Stop(t)
	sum := n.export(t, fork, t.TempDir())
	if !sum.Complete || sum.Transactions != len(names) || sum.Changes != len(names) {
		t.Errorf("got %+v, want a complete export of %d transactions", sum, len(names))
	}
	if !times.First.Equal(sum.First) || !times.Last.Equal(sum.Last) || times.Last.Year() == 2099 {
		t.Errorf("got the commit times %+v, and an export from %s to %s", times, sum.First, sum.Last)
	}
}

// The slots and pg_waldump check each other. The slot also holds a commit that ends at the fork.
func TestExportNoticesCommitsThatTheListingLacks(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.162")
	n.sql(t, "create table orders (id int primary key)")
	n.forkHere(t)
	n.sql(t, "insert into orders values (1)")
	fork := n.Monitor.Observe(ctxOf(t)).Position
	n.sql(t, "insert into orders values (2), (3)")
	n.sql(t, "analyze orders") // a commit without rows
	n.Stop(t)

	bin := filepath.Join(filepath.Dir(n.DataDir), "bin")
	must(t, os.Mkdir(bin, 0o755))
	programs, err := os.ReadDir(n.BinDir)
	must(t, err)
	for _, p := range programs {
		target := filepath.Join(n.BinDir, p.Name())
		if p.Name() == "pg_waldump" {
			target = "/bin/true" // lists nothing
		}
		must(t, os.Symlink(target, filepath.Join(bin, p.Name())))
	}
	n.BinDir = bin

	sum := n.export(t, fork, t.TempDir())
	if sum.Complete || sum.Physical == "" || len(sum.Missing) != 1 || !strings.HasPrefix(sum.Missing[0], "1 transactions") {
		t.Errorf("the export must miss one transaction and keep the data directory: %+v", sum)
	}
}
