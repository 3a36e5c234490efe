package pgrepl_test

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// CommitTimes counts only the users' transactions.
func TestCommitTimes(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, fork := newDiverged(t, "127.62.3.5")
	moveToCET(t, a)
	none := func(n *node, what string) {
		t.Helper()
		if got, err := n.Divergence.CommitTimes(ctx, fork.LSN); err != nil || got != (pgrepl.CommitTimes{}) {
			t.Errorf("after %s: %+v, %v", what, got, err)
		}
	}
	for _, s := range []string{"analyze keyed", "vacuum keyed", "checkpoint", "begin; insert into keyed values (20); rollback",
		"begin; select * from keyed for update; commit"} {
		a.sql(t, s)
		none(a, s)
	}
	must(t, a.Divergence.Keep(ctx))
	none(a, "KeepDivergence")
	none(b, "its promotion")
	var oldest time.Time
	for _, s := range []string{"insert into keyed values (20)", "select nextval('numbers')", "create table later (x int)", "truncate bare"} {
		before := time.Now().Add(-time.Millisecond)
		a.sql(t, s)
		a.sql(t, "analyze keyed")
		got, err := a.Divergence.CommitTimes(ctx, fork.LSN)
		first, last := got.First, got.Last
		if oldest = cmp.Or(oldest, last); err != nil || last.Before(before) || last.After(time.Now()) || !first.Equal(oldest) {
			t.Errorf("after %s: from %s to %s, %v", s, first, last, err)
		}
		if got.Before.IsZero() || !got.Before.Before(first) {
			t.Errorf("after %s: the last commit before the fork is at %s, the first after it at %s", s, got.Before, first)
		}
	}
	checkTemporaryTables(t, a)
	want, err := a.Divergence.CommitTimes(ctx, fork.LSN)
	must(t, err)
	a.Kill(t)
	if _, err := a.Divergence.CommitTimes(ctx, fork.LSN); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Errorf("without a server: %v", err)
	}
	a.boot(t)
	if got, err := a.Divergence.CommitTimes(ctx, fork.LSN); err != nil || got != want {
		t.Errorf("as a standby: %+v, not %+v; %v", got, want, err)
	}
}

// PostgreSQL drops a temporary table without a client: when its session ends, or by autovacuum
// after a promotion. That is no write.
func checkTemporaryTables(t *testing.T, n *node) {
	ctx := ctxOf(t)
	session, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	defer session.Close(ctx)
	const temporary = `set role pg_monitor;
		create temp table parent (id serial primary key, note text default 'x' check (note <> ''));
		create temp table child (id int references parent); insert into parent default values; analyze parent; reset role`
	for _, c := range []struct {
		before, sql string
		counts      bool
	}{
		{temporary, "discard temp", false}, // as at the end of a session
		{temporary, "drop table parent cascade", false},
		{"discard temp", "create temp table brief (x int) on commit drop", false},
		{temporary, "discard temp; alter table later rename x to y", true},
		{temporary, "discard temp; insert into later values (1)", true},
		{temporary, "discard temp; drop table later", true},
		{"create unlogged table later (x int)", "drop table later", true},
		{"create view later as select 1", "drop view later", true},
		{"select lo_create(7)", "select lo_unlink(7)", true},
	} {
		_, err := session.Exec(ctx, c.before)
		must(t, err)
		after, err := wal.ParseLSN(n.query(t, "select pg_current_wal_insert_lsn()::text"))
		must(t, err)
		_, err = session.Exec(ctx, c.sql)
		must(t, err)
		n.sql(t, "select pg_logical_emit_message(true, 'flush', '')") // a temporary table's commit does not
		if got, err := n.Divergence.CommitTimes(ctx, after); err != nil || got.Last.IsZero() == c.counts {
			t.Errorf("after %s: %+v, %v; want a write: %t", c.sql, got, err, c.counts)
		}
	}
}

// CommitTimes skips the WAL between the first and the last commit. It goes back far enough to
// recognize a last commit whose writes are much older.
func TestCommitTimesReadsBothEnds(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	_, b, fork := newDiverged(t, "127.62.3.24")
	var segments []string
	fill := func(count int) {
		for range count {
			b.sql(t, "insert into bare values (1)")
			segments = append(segments, b.query(t, "select pg_walfile_name(pg_switch_wal())"))
		}
	}
	b.sql(t, "alter system set wal_keep_size = '1GB'")
	b.sql(t, "select pg_reload_conf()")
	began := time.Now()
	fill(3)
	long, err := pgx.Connect(ctx, b.DSN())
	must(t, err)
	defer long.Close(ctx)
	filled := time.Now()
	fill(3)
	must(t, os.Remove(filepath.Join(b.DataDir, "pg_wal", segments[2]))) // reading it would fail
	_, err = long.Exec(ctx, "begin; insert into keyed values (20)")
	must(t, err)
	fill(2)
	b.sql(t, "insert into bare values (2)")
	before := time.Now()
	_, err = long.Exec(ctx, "commit")
	must(t, err)
	got, err := b.Divergence.CommitTimes(ctx, fork.LSN)
	if err != nil || got.Recycled || got.First.Before(began) || got.First.After(filled) || got.Last.Before(before) {
		t.Errorf("got %+v, want the first commit between %s and %s, and the last after %s; %v", got, began, filled, before, err)
	}
}

// CommitTimes finds the last commit after the server has recycled the WAL of the fork.
func TestCommitTimesWithoutTheFork(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	_, b, fork := newDiverged(t, "127.62.3.23")
	b.writeAll(t, []string{"alter system set wal_keep_size = 0", "alter system set max_slot_wal_keep_size = 0", "select pg_reload_conf()"})
	recycle := func() {
		last := b.query(t, "select pg_walfile_name(pg_current_wal_lsn())")
		waitFor(t, "the segment is recycled", func() bool {
			b.writeAll(t, []string{"select pg_switch_wal()", "checkpoint"})
			return b.query(t, "select count(*)::text from pg_ls_waldir() where name = '"+last+"'") == "0"
		})
	}
	recycle()
	check := func(what string, afterWrite func()) {
		t.Helper()
		before := time.Now()
		b.sql(t, "insert into bare values (20)")
		after := time.Now()
		afterWrite()
		b.sql(t, "analyze keyed")
		if got, err := b.Divergence.CommitTimes(ctx, fork.LSN); err != nil || !got.Recycled || got.Last.Before(before) || got.Last.After(after) {
			t.Errorf("%s: got %+v, want the last commit between %s and %s; %v", what, got, before, after, err)
		}
	}
	check("without the fork", func() {})
	check("without the last commit", recycle)
}

// With archive_mode, a promotion renames the last segment of the old timeline to *.partial. Here
// two promotions happen in one segment, and the first row's record begins in the segment before.
func TestDivergenceAcrossPartialSegments(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.25")
	n.writeAll(t, []string{"alter system set archive_mode = on", "create table notes (id int primary key, body text)"})
	fork := n.forkHere(t)
	n.sql(t, `do $$ declare size int := pg_size_bytes(current_setting('wal_segment_size')); rest int; begin loop
		rest := size - (pg_current_wal_insert_lsn() - '0/0') % size;
		exit when rest < 1000;
		perform pg_logical_emit_message(false, repeat('x', least(rest / 2, 8000)), '');
	end loop; end $$`)
	began := time.Now()
	n.sql(t, "insert into notes values (1, repeat('x', 1500))")
	first := time.Now()
	var last time.Time
	for i, skip := range []int{0, 3} {
		n.Kill(t) // a shutdown would switch to a new segment
		n.boot(t)
		n.promoteSkipping(t, skip)
		last = time.Now()
		n.sql(t, fmt.Sprintf("insert into notes values (%d)", i+2))
	}
	if got := n.query(t, "select count(*) || ' of ' || count(distinct substr(name, 9)) from pg_ls_waldir() where name like '%.partial'"); got != "2 of 1" {
		t.Fatalf("got %s, want 2 partial files of 1 segment", got)
	}
	got, err := n.Divergence.CommitTimes(ctxOf(t), fork.LSN)
	if err != nil || got.First.Before(began) || got.First.After(first) || got.Last.Before(last) {
		t.Errorf("got %+v, want the first commit between %s and %s, and the last after %s; %v", got, began, first, last, err)
	}
	n.Stop(t)
	if sum := n.export(t, fork, t.TempDir()); !sum.Complete || sum.Transactions != 3 || sum.Changes != 3 {
		t.Errorf("got %+v, want a complete export of 3 rows", sum)
	}
}

// Large statistics go to the TOAST tables of pg_statistic and pg_statistic_ext_data.
func TestLargeStatisticsAreNoWrite(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.26")
	n.sql(t, `create table wide as select md5(g::text) || md5((-g)::text) a, g b from generate_series(1, 200) g, generate_series(1, 2);
		create statistics pairs (mcv) on a, b from wide`)
	fork := n.forkHere(t)
	n.sql(t, "analyze wide")
	n.sql(t, "analyze wide") // deletes the former values
	if n.query(t, "select (exists (select from pg_toast.pg_toast_2619) and exists (select from pg_toast.pg_toast_3429))::text") != "true" {
		t.Fatal("the statistics are too small for TOAST")
	}
	if got, err := n.Divergence.CommitTimes(ctxOf(t), fork.LSN); err != nil || got != (pgrepl.CommitTimes{}) {
		t.Errorf("got %+v, want no commit; %v", got, err)
	}
}
