package pgrepl_test

import (
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// EnsureSlots maintains understudy's slots and leaves all others alone.
func TestSlots(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	a.sql(t, "select pg_create_physical_replication_slot('theirs', true)")
	a.sql(t, "select pg_create_physical_replication_slot('understudyxnode_x', true)")
	a.sql(t, "select pg_create_logical_replication_slot('understudy_logical', 'test_decoding')")
	a.sql(t, "select pg_create_physical_replication_slot('understudy_node_c')") // reserves nothing
	slots := func(n *node) string {
		return n.query(t, `select string_agg(slot_name || case when restart_lsn is null then '?' else '' end, ' ' order by slot_name collate "C") from pg_replication_slots`)
	}
	for range 2 {
		must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
		if got := slots(a); got != "theirs understudy_1_node_b understudy_1_node_c understudy_logical understudyxnode_x" {
			t.Errorf("unexpected slots: %s", got)
		}
	}
	b := newStandby(t, ca, "node-b", "127.10.2.12", a)
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a", "node-c"}))
	if got := slots(b); got != "understudy_1_node_a understudy_1_node_c" {
		t.Errorf("unexpected slots on the standby: %s", got)
	}
	must(t, b.Replication.EnsureSlots(ctx, "1", nil))
	if got := b.query(t, "select count(*)::text from pg_replication_slots"); got != "0" {
		t.Errorf("%s slots are left, want 0", got)
	}
	waitFor(t, "b streams", func() bool { return b.Monitor.Observe(ctx).Streaming() })
	must(t, a.Replication.EnsureSlots(ctx, "2", []string{"node-b"}))
	if got := slots(a); got != "theirs understudy_2_node_b understudy_logical understudyxnode_x" {
		t.Errorf("unexpected slots: %s", got)
	}
	waitFor(t, "b gets no WAL under another fencing token", func() bool { return b.Monitor.Observe(ctx).Receiver == "" })
	up := a.upstream()
	up.FencingToken = "2"
	must(t, b.Replication.Follow(ctx, up))
	waitFor(t, "b streams again", func() bool { return b.Monitor.Observe(ctx).Streaming() })
	must(t, a.Replication.EnsureSlots(ctx, "", nil))
	if got := slots(a); got != "theirs understudy_logical understudyxnode_x" {
		t.Errorf("unexpected slots: %s", got)
	}
}

// A slot that lost its WAL is useless, so EnsureSlots recreates it.
func TestLostSlotIsRecreated(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	loseSlot(t, a)
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	if got := a.query(t, "select wal_status from pg_replication_slots"); got != "reserved" {
		t.Errorf("the slot's wal_status is %s, want reserved", got)
	}
}

func TestStandbySlotsDisplaceDivergenceSlots(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	must(t, a.Divergence.Keep(ctx))
	a.sql(t, `select pg_create_physical_replication_slot('other_' || i)
		from generate_series(2, current_setting('max_replication_slots')::int) i`)
	const kinds = "select coalesce(string_agg(slot_type, ' '), '') from pg_replication_slots where not starts_with(slot_name, 'other_')"
	if got := a.query(t, kinds); got != "logical" {
		t.Fatalf("the last slot is %q, want a logical one", got)
	}
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	if got := a.query(t, kinds); got != "physical" {
		t.Errorf("the last slot is %q, want the standby's physical one", got)
	}
}

// loseSlot makes a primary remove WAL that its only slot still needs.
func loseSlot(t *testing.T, a *node) {
	t.Helper()
	a.sql(t, "alter system set wal_keep_size = 0")
	a.sql(t, "alter system set max_slot_wal_keep_size = '16MB'")
	a.sql(t, "alter system set min_wal_size = '32MB'")
	a.sql(t, "alter system set max_wal_size = '32MB'")
	a.sql(t, "select pg_reload_conf()")
	waitFor(t, "the slot is lost", func() bool {
		a.sql(t, "select pg_switch_wal() from (select pg_logical_emit_message(false, 'x', 'y')) x")
		a.sql(t, "checkpoint")
		return a.query(t, "select wal_status from pg_replication_slots") == "lost"
	})
}

// A standby whose WAL is gone connects and is dropped five times a second. PostgreSQL shows each
// attempt as "streaming", but the standby must never look healthy.
func TestStandbyWithoutWALNeverStreams(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	b.Instance.Stop(t)
	loseSlot(t, a)
	b.boot(t)
	attempts := 0
	waitFor(t, "ten attempts were observed", func() bool {
		for range 1000 {
			o := b.Monitor.Observe(ctx)
			if o.Streaming() {
				t.Fatalf("a standby without its WAL is observed as streaming: %+v", o)
			}
			if o.Receiver != "" {
				attempts++
			}
		}
		return attempts >= 10
	})
}
