package pgrepl_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A former active node drops its logical slots when it follows another node. It keeps them if it is
// promoted again first.
func TestDivergenceSlots(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.62.3.7", "127.62.3.8")
	if err := b.Divergence.Keep(ctx); !errors.Is(err, pgrepl.ErrStandby) {
		t.Errorf("on a standby: %v", err)
	}
	a.sql(t, "create database other")
	must(t, a.Divergence.Keep(ctx))
	const count = "select count(*)::text from pg_replication_slots where slot_type = 'logical'"
	if got := a.query(t, count); got != "2" {
		t.Errorf("%s logical slots, want 2", got)
	}
	a.sql(t, "create table notes (n int)")
	before := a.Monitor.Observe(ctx).Position
	a.Kill(t)
	a.boot(t)
	a.promoteSkipping(t, 0, "node-b") // no other node was active, so the slots still hold the table
	must(t, a.Divergence.Keep(ctx))
	if got := a.query(t, "select bool_and(confirmed_flush_lsn < '"+before.LSN.String()+"')::text from pg_replication_slots where slot_type = 'logical'"); got != "true" {
		t.Error("the logical slots were recreated, want them kept")
	}
	a.sql(t, "insert into notes values (1)")
	end := a.Monitor.Observe(ctx).Position.LSN
	must(t, a.Divergence.Advance(ctx, end))
	if got := a.query(t, "select bool_and(confirmed_flush_lsn = '"+end.String()+"')::text from pg_replication_slots where slot_type = 'logical'"); got != "true" {
		t.Error("the slots did not advance")
	}
	must(t, b.Replication.Follow(ctx, a.upstream()))
	waitFor(t, "b has the row", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	a.Stop(t)
	b.promoteSkipping(t, 0, "node-a")
	must(t, b.Divergence.Keep(ctx))
	a.boot(t)
	must(t, a.Replication.EnsureSlots(ctx, "1", nil))
	if got := a.query(t, count); got != "2" {
		t.Errorf("%s logical slots before Follow, want 2", got)
	}
	must(t, a.Replication.Follow(ctx, b.upstream()))
	a.waitStreaming(t)
	b.sql(t, "insert into notes values (2)")
	waitFor(t, "a has the next row", func() bool { return a.query(t, "select count(*)::text from notes") == "2" })
	must(t, a.Replication.EnsureSlots(ctx, "1", nil))
	if got := a.query(t, count); got != "0" {
		t.Errorf("%s logical slots after Follow, want 0", got)
	}
}

// The driver asks for no slots only once, before it follows. Nothing would advance them later.
func TestAFollowerDropsItsLogicalSlots(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.17.4")
	must(t, a.Divergence.Keep(ctx))
	a.Stop(t)
	a.boot(t)
	must(t, a.Replication.EnsureSlots(ctx, "", nil))
	if got := a.query(t, "select count(*)::text from pg_replication_slots where slot_type = 'logical'"); got != "0" {
		t.Errorf("%s logical slots, want 0", got)
	}
}

// Clients wait for Keep. Here each table costs it 50 ms.
func TestKeepLimitsTheTimeForKeylessTables(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.17.5")
	must(t, a.Divergence.Keep(ctx))
	const forEach = "do $$ begin for i in 1..40 loop execute format('%s', i); end loop; end $$"
	a.sql(t, fmt.Sprintf(forEach, "create table t%s (n int)"))
	c, err := pgx.Connect(ctx, a.DSN())
	must(t, err)
	defer c.Close(ctx)
	_, err = c.Exec(ctx, "begin; "+fmt.Sprintf(forEach, "lock table t%s in access share mode"))
	must(t, err)
	if err := a.Divergence.Keep(ctx); err == nil || !strings.Contains(err.Error(), "left to the next promotion") {
		t.Errorf("got %v, want an end before the last table", err)
	}
}

// A promotion calls Keep, and fails if that takes the last connections.
func TestKeepNeedsFewConnections(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.1.92")
	const free = 10
	for i := range 2 * free {
		a.sql(t, fmt.Sprintf("create database tenant%d strategy file_copy", i))
	}
	const full = "select (count(*) + %d >= current_setting('max_connections')::int)::text from pg_stat_activity where backend_type = 'client backend'"
	for a.query(t, fmt.Sprintf(full, free)) != "true" {
		c, err := pgx.Connect(ctx, a.DSN())
		must(t, err)
		defer c.Close(ctx)
	}
	must(t, a.Divergence.Keep(ctx))
}

// A slot that nobody advances keeps WAL and old catalog rows.
func TestAdvanceDropsSlotsOfClosedDatabases(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.9.53")
	a.sql(t, "create database model")
	a.sql(t, "create database closed")
	a.sql(t, "create database invalid")
	must(t, a.Divergence.Keep(ctxOf(t)))
	a.sql(t, invalidate)
	a.sql(t, "alter database model is_template true; alter database closed allow_connections false")
	must(t, a.Divergence.Advance(ctxOf(t), 1))
	if got := a.query(t, "select string_agg(database, ' ') from pg_replication_slots"); got != "postgres" {
		t.Errorf("these databases have slots: %s", got)
	}
}
