package pgrepl_test

import (
	"errors"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The primary dies when it has flushed a segment that ends inside a record. The other standby and
// the former primary must reach the new timeline, although no client writes.
func TestTornRecordAtTheEndOfASegment(t *testing.T) {
	t.Parallel()
	const segment = 16 << 20
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.9.71")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
	b, c := newStandby(t, ca, "node-b", "127.10.9.72", a), newStandby(t, ca, "node-c", "127.10.9.73", a)
	a.sql(t, "alter system set autovacuum = off")
	a.sql(t, "select pg_reload_conf()")
	writer, err := strconv.Atoi(a.query(t, "select pid::text from pg_stat_activity where backend_type = 'background writer'"))
	must(t, err)
	must(t, syscall.Kill(writer, syscall.SIGSTOP))
	c.sql(t, "select pg_wal_replay_pause()") // Follow must find the record before replay does
	a.sql(t, "create table notes as select 1 n")

	// The last record takes several pages, and ends on the first page of the next segment. The WAL
	// writer flushes only full pages.
	client, err := pgx.Connect(ctx, a.DSN())
	must(t, err)
	defer client.Close(ctx)
	_, err = client.Exec(ctx, `begin; do $$ declare room int; begin loop
		room := 16777216 - (pg_current_wal_insert_lsn() - '0/0') % 16777216;
		perform pg_logical_emit_message(true, 'bulk', repeat('x', case when room > 60000 then 30000 else room + 100 end));
		exit when room <= 60000;
	end loop; end $$`)
	must(t, err)
	end := a.Monitor.Observe(ctx).Position
	end.LSN = (end.LSN + segment - 1) / segment * segment
	for _, standby := range []*node{b, c} {
		waitFor(t, "the segment arrives", func() bool { return standby.Monitor.Observe(ctx).Position == end })
	}
	a.Kill(t)
	a.boot(t)
	up := b.upstream()
	up.ElectedAt, err = b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a", "node-c"}))
	follow := func(n *node, up pgrepl.Upstream) error {
		_, err := n.Replication.Detach(ctx)
		must(t, err)
		return n.Replication.Follow(ctx, up)
	}

	further := up
	further.ElectedAt.LSN += 8192
	further.FencingToken = "2" // it has no slot, so nothing streams
	if err := follow(c, further); err != nil {
		t.Fatalf("a standby needs no restart if its upstream has the rest of the record: %v", err)
	}

	// b might have received more of the record, but not all of it.
	up.ElectedAt.LSN += 48
	fork, err := b.Replication.Promote(ctx)
	must(t, err)
	if fork.LSN >= end.LSN {
		t.Fatalf("b forked at %s, want a fork before %s", fork, end)
	}
	for _, n := range []*node{a, c} {
		err := follow(n, up)
		if errors.Is(err, pgrepl.ErrNotRunning) {
			n.Stop(t)
			n.boot(t) // without another Follow: during a large batch, it would not report its position
		} else {
			must(t, err)
		}
		waitFor(t, n.name+" is on the new timeline", func() bool {
			at := n.Monitor.Observe(ctx).Position
			return at.Timeline == fork.Timeline && at.LSN > fork.LSN
		})
		if got := n.query(t, "select count(*)::text from notes"); got != "1" || strings.Contains(n.Log(t), "PANIC") {
			t.Errorf("%s has %s rows, want 1 and no PANIC", n.name, got)
		}
	}
}
