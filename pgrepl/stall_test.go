package pgrepl_test

import (
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
)

// A primary and a standby crash during a transaction with many subtransactions. Neither accepts
// sessions until the former primary has run crash recovery.
func TestRecoverStalledServer(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, _ := newTrio(t, "127.62.1.8")
	batch, err := pgx.Connect(ctx, a.DSN())
	must(t, err)
	defer batch.Close(ctx)
	_, err = batch.Exec(ctx, `begin; do $$ begin for i in 1001..1100 loop
		begin insert into notes values (i); exception when unique_violation then null; end;
	end loop; end $$`)
	must(t, err)
	// Autovacuum and the background writer would write more WAL.
	a.sql(t, "alter system set autovacuum = off")
	a.sql(t, "select pg_reload_conf()")
	writer, err := strconv.Atoi(a.query(t, "select pid::text from pg_stat_activity where backend_type = 'background writer'"))
	must(t, err)
	must(t, syscall.Kill(writer, syscall.SIGSTOP))
	must(t, a.Replication.Checkpoint(ctx))
	a.sql(t, "insert into notes values (2000, 'acknowledged')")
	end := a.Monitor.Observe(ctx).Position
	waitFor(t, "b has the checkpoint", func() bool { return b.Monitor.Observe(ctx).Replayed >= end.LSN })
	must(t, b.Replication.Checkpoint(ctx))

	// The title of a receiver that has had nothing to receive does not say that it streams.
	b.Kill(t)
	b.launch(t)
	waitFor(t, "b streams, and does not count as idle for a second", func() bool {
		for range 10 {
			if o := b.Monitor.Observe(ctx); o.Replayed == 0 || o.IdleAt.LSN > 0 {
				return false
			}
			time.Sleep(100 * time.Millisecond)
		}
		return true
	})
	a.Kill(t)
	a.launch(t)
	for _, n := range []*node{a, b} {
		waitFor(t, n.name+" is idle", func() bool { return n.Monitor.Observe(ctx).IdleAt.Timeline == end.Timeline })
	}

	if err := a.Setup.Recover(ctx, end.Timeline); err == nil {
		t.Error("crash recovery ran beside a server")
	}
	a.Stop(t)
	if err := a.Setup.Recover(ctx, end.Timeline-1); err == nil {
		t.Error("crash recovery has appended to the timeline of another node")
	}
	must(t, a.Setup.Recover(ctx, end.Timeline))
	a.boot(t)
	for _, n := range []*node{a, b} {
		waitFor(t, n.name+" runs", func() bool { return n.Monitor.Observe(ctx).State == pgrepl.StateUp })
		if at := n.Monitor.Observe(ctx).Position; at.Timeline != end.Timeline || at.LSN < end.LSN {
			t.Errorf("%s is at %s, and the primary was at %s", n.name, at, end)
		}
		if got := n.query(t, "select string_agg(n::text, ' ') from notes where n > 100"); got != "2000" {
			t.Errorf("%s has the rows %s", n.name, got)
		}
	}
}
