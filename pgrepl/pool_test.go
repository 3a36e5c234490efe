package pgrepl_test

import (
	"testing"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The script of pg_dumpall --clean drops each role and creates it again. A session that is open
// keeps the old role, which is no superuser.
func TestObserveSurvivesANewRole(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.62.17.1", "127.62.17.2")
	for _, n := range []*node{a, b} {
		n.Monitor.Observe(ctx)
	}
	a.sql(t, "drop role understudy; create role understudy superuser login")
	end := a.query(t, "select pg_current_wal_flush_lsn()::text")
	waitFor(t, "b has the new role", func() bool { return b.query(t, "select (pg_last_wal_replay_lsn() >= '"+end+"')::text") == "true" })
	for _, n := range []*node{a, b} {
		if o := n.Monitor.Observe(ctx); o.State != pgrepl.StateUp {
			t.Errorf("%s: %s", n.name, o.Problem)
		}
	}
}

// A disabled plan type makes our queries look so costly that each would be compiled, which takes
// about a second.
func TestOurSessionsDoNotCompileQueries(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.17.3")
	a.sql(t, "alter role all set jit = on")
	if got, err := pgrepl.Show(ctxOf(t), a.Server, "jit"); got != "off" {
		t.Errorf("jit is %q (%v), want off", got, err)
	}
}

// A promotion polls the standby while it replays. A conflict with recovery must not abort it.
func TestOurQueriesSurviveAConflictWithRecovery(t *testing.T) {
	t.Parallel()
	a, b := newPair(t, "127.62.17.4", "127.62.17.5")
	b.sql(t, "alter system set max_standby_streaming_delay = 0")
	b.sql(t, "select pg_reload_conf()")
	a.sql(t, "create table notes as select 1 n")
	waitFor(t, "b has the table", func() bool { return b.query(t, "select (to_regclass('notes') is not null)::text") == "true" })
	ctx, done := ctxOf(t), make(chan error, 1)
	go func() { done <- pgrepl.Row(ctx, b.Server, "select count(pg_sleep(600)) from public.notes", new(int)) }()
	waitFor(t, "the query runs", func() bool {
		return b.query(t, "select count(*)::text from pg_stat_activity where wait_event = 'PgSleep'") == "1"
	})
	a.sql(t, "delete from notes")
	a.sql(t, "vacuum (truncate false) notes")
	must(t, <-done)
}
