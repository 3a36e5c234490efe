package pgrepl_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Denying clients ends their sessions and rejects new ones, while standbys keep streaming. Allowing
// them applies the operator's rules.
func TestAllowClients(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	a.sql(t, "create table notes (n int)")
	var clients []*pgx.Conn
	for range 5 {
		c, err := pgx.Connect(ctx, a.DSN())
		must(t, err)
		defer c.Close(ctx)
		clients = append(clients, c)
	}
	if o := a.Monitor.Observe(ctx); o.AllowClients != cluster.Yes {
		t.Errorf("with clients allowed: got %+v", o)
	}
	busy := make(chan error, 1)
	go func() {
		_, err := clients[0].Exec(ctx, "select pg_sleep(60)")
		busy <- err
	}()
	must(t, a.Access.AllowClients(ctx, false))
	if err := <-busy; err == nil {
		t.Error("a busy session survived the denial of clients")
	}
	for i, c := range clients {
		if _, err := c.Exec(ctx, "insert into notes values (1)"); err == nil {
			t.Errorf("session %d survived the denial of clients", i)
		}
	}
	if _, err := pgx.Connect(ctx, a.DSN()); err == nil || !strings.Contains(err.Error(), "28000") {
		t.Errorf("connecting while clients are denied: got %v, want SQLSTATE 28000", err)
	}
	o := a.Monitor.Observe(ctx)
	if o.AllowClients != cluster.No || o.Primary != cluster.Yes || len(o.Replicas) != 1 {
		t.Errorf("with clients denied: got %+v, want a primary that denies them, with one replica", o)
	}
	if !b.Monitor.Observe(ctx).Streaming() {
		t.Error("denying clients disconnected the standby")
	}
	must(t, a.Access.AllowClients(ctx, true))
	a.sql(t, "insert into notes values (1)")
}

// Some sessions ignore their termination for minutes, such as a dblink to a silent host.
func TestPromotionPassesASessionThatHangs(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	c, err := pgx.Connect(ctx, b.DSN())
	must(t, err)
	defer c.Close(ctx)
	pid := int(c.PgConn().PID())
	must(t, syscall.Kill(pid, syscall.SIGSTOP))
	resume := sync.OnceFunc(func() { must(t, syscall.Kill(pid, syscall.SIGCONT)) })
	defer resume()
	a.Stop(t)

	_, err = b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.Access.AllowClients(ctx, false)) // as a minority does
	must(t, b.PreparePromotion(ctx, "2", []string{"node-a"}, cluster.Quorum{}))
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	must(t, b.Divergence.Keep(ctx))
	must(t, b.Access.AllowClients(ctx, true))
	b.sql(t, "create table written ()")
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-a"}, K: 1}))

	result := c.PgConn().Exec(ctx, "select") // waits in the socket
	resume()
	if err := result.Close(); err == nil {
		t.Error("the session ran a query after the promotion")
	}
}

// A change of the operator's rules takes effect. One with an error does not, even after a failover
// or a restart.
func TestRefreshRules(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	edit := func(name, text, wantProblem string) {
		t.Helper()
		must(t, os.WriteFile(filepath.Join(filepath.Dir(a.Instance.ConfigFile), name), []byte(text), 0o644))
		r, err := a.Access.RefreshRules(ctx)
		if must(t, err); !strings.Contains(r.Problem, wantProblem) || r.Invalid || wantProblem == "" && r.Problem != "" {
			t.Errorf("the report is %+v, want %q", r, wantProblem)
		}
	}
	const valid = "local all postgres trust\nhost all all 127.0.0.0/8 trust\n"
	edit("pg_hba.conf", valid, "")
	edit("pg_hba.conf", valid+"host all all 10.0.0.0/8 trsut\n", "line 3 of ")
	must(t, a.Access.AllowClients(ctx, false))
	must(t, a.Access.AllowClients(ctx, true))
	a.sql(t, "select")
	a.Instance.Stop(t)
	a.Instance.Start(t)
	a.sql(t, "select")

	edit("pg_hba.conf", "host all all all reject\n", "")
	if _, err := pgx.Connect(ctx, a.DSN()); err == nil || !strings.Contains(err.Error(), "28000") {
		t.Errorf("connecting against the new rules: got %v, want SQLSTATE 28000", err)
	}
	edit("pg_ident.conf", "only two\n", "line 1 of ")
}

// connectWith opens a session on n with a certificate, its key, and extra connection settings.
func connectWith(t *testing.T, n *node, pair []byte, more string) (*pgx.Conn, error) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "pair.pem")
	must(t, os.WriteFile(file, pair, 0o600))
	return pgx.Connect(ctxOf(t), fmt.Sprintf("host=%s port=%d sslmode=require sslcert=%s sslkey=%[3]s %s",
		n.Instance.Address, n.Instance.Port, file, more))
}

// Only the PostgreSQL certificate of a current manager may replicate. A removed manager loses its
// sessions.
func TestOnlyManagersReplicate(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	connect := func(name string, units ...string) (*pgx.Conn, error) {
		return connectWith(t, a, ca.Issue(t, name, "127.10.2.12", units...), "dbname=postgres user="+pgrepl.ReplicaRole)
	}
	refused := func(name string, units ...string) {
		t.Helper()
		if _, err := connect(name, units...); err == nil || !strings.Contains(err.Error(), "28000") {
			t.Errorf("connecting as %s %v: got %v, want SQLSTATE 28000", name, units, err)
		}
	}
	refused("node-b")
	refused("node-b", "runner")
	refused("node-bb", "postgres")
	b, err := connect("node-b", "postgres")
	must(t, err)
	defer b.Close(ctx)
	c, err := connect("node-c", "postgres")
	must(t, err)
	defer c.Close(ctx)

	must(t, a.Access.AllowManagers(ctx, []string{"node-a", "node-b"}))
	refused("node-c", "postgres")
	waitFor(t, "the session of node-c ends", func() bool { return c.Ping(ctx) != nil })
	must(t, b.Ping(ctx))
	must(t, a.Access.AllowClients(ctx, false)) // writes the rules again
	refused("node-c", "postgres")

	// The same list causes no reload, unless its file was replaced by an older one.
	const generation = "show understudy.generation"
	must(t, a.Access.AllowClients(ctx, true))
	before := a.query(t, generation)
	must(t, a.Access.AllowManagers(ctx, []string{"node-a", "node-b"}))
	if after := a.query(t, generation); after != before {
		t.Errorf("the same list changed the generation from %s to %s", before, after)
	}
	must(t, os.WriteFile(filepath.Join(filepath.Dir(a.ConfigFile), "understudy/managers"), []byte("node-a\n"), 0o640))
	must(t, a.Access.AllowClients(ctx, false))
	refused("node-b", "postgres")
	must(t, a.Access.AllowManagers(ctx, []string{"node-a", "node-b"}))
	again, err := connect("node-b", "postgres")
	must(t, err)
	must(t, again.Close(ctx))
}

// An operator can still read the data of a removed node, and join can inspect it.
func TestStartsWithoutKey(t *testing.T) {
	t.Parallel()
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	must(t, a.Setup.EnsureRoles(ctxOf(t)))
	a.prepare(t)
	must(t, a.Access.DeleteKey())
	must(t, a.Access.DeleteKey())
	a.boot(t)
	must(t, a.Monitor.Query(ctxOf(t)))
}

// Once SetQuorum returns, no commit is acknowledged by fewer standbys than the new quorum.
func TestQuorumIsInEffect(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
	b := newStandby(t, ca, "node-b", "127.10.2.12", a)
	c := newStandby(t, ca, "node-c", "127.10.2.13", a)
	a.sql(t, "create table notes (n int)")
	both := []string{"node-b", "node-c"}

	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: both, K: 1}))
	_, err := c.Replication.Detach(ctx)
	must(t, err)
	a.sql(t, "insert into notes values (1)") // b alone is enough

	began := time.Now()
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: both, K: 2}))
	t.Logf("raised to two in %v", time.Since(began))
	if commitIsAcknowledged(t, a) {
		t.Error("a commit was acknowledged with one standby, want it to wait for two")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-b"}, K: 1}))
	if !commitIsAcknowledged(t, a) {
		t.Error("a commit waits although b, the only member, streams")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-c"}, K: 1}))
	if commitIsAcknowledged(t, a) {
		t.Error("a commit was acknowledged although c, the only member, is detached")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{}))
	if !commitIsAcknowledged(t, a) {
		t.Error("a commit waits although the quorum is empty")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-c"}, K: 1}))
	must(t, a.Replication.Checkpoint(ctx))
	if commitIsAcknowledged(t, a) {
		t.Error("a commit did not wait after the quorum changed from empty to c")
	}
	if _, err := b.Replication.Detach(ctx); err != nil {
		t.Error(err)
	}
	if err := a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"*"}, K: 1}); !errors.Is(err, cluster.ErrName) {
		t.Errorf("a member with an invalid name: got %v", err)
	}
	if err := a.Replication.SetQuorum(ctx, cluster.Quorum{Members: both, K: 3}); err == nil {
		t.Error("SetQuorum accepted 3 of 2 members")
	}
}

// commitIsAcknowledged reports whether a commit is acknowledged. If the commit waits, it ends the
// session, which leaves it indeterminate.
func commitIsAcknowledged(t *testing.T, n *node) bool {
	t.Helper()
	ctx, cancel := context.WithCancel(ctxOf(t))
	defer cancel()
	c, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	defer c.Close(context.Background())
	done := make(chan error, 1)
	go func() {
		_, err := c.Exec(ctx, "insert into notes values (2)")
		done <- err
	}()
	var err2 error
	acknowledged := false
	waitFor(t, "the commit is acknowledged or waits", func() bool {
		select {
		case err2 = <-done:
			acknowledged = true
			return true
		default:
		}
		// A commit that is about to be acknowledged also waits briefly.
		return commitWaits(t, n) && waitsAfterFlush(t, n)
	})
	if !acknowledged {
		cancel()
		<-done
		return false
	}
	must(t, err2)
	return true
}

func commitWaits(t *testing.T, n *node) bool {
	return n.query(t, "select count(*)::text from pg_stat_activity where wait_event = 'SyncRep'") != "0"
}

// waitsAfterFlush reports whether a commit still waits after every streaming standby has flushed
// it.
func waitsAfterFlush(t *testing.T, n *node) bool {
	at := n.Monitor.Observe(t.Context()).Position.LSN
	waitFor(t, "the standbys have flushed", func() bool {
		for _, r := range n.Monitor.Observe(t.Context()).Replicas {
			if r.State == "streaming" && r.Flushed < at {
				return false
			}
		}
		return true
	})
	return commitWaits(t, n)
}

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
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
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

// A drill's writer logs in with a manager's certificate, only during a drill and while clients are
// allowed. It can write only to its own schema.
func TestDrill(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	a.sql(t, "create table notes (n int)")
	connect := func(name string, units ...string) (*pgx.Conn, error) {
		return connectWith(t, a, ca.Issue(t, name, "127.10.2.12", units...),
			fmt.Sprintf("user=%s dbname=%s search_path=%s", pgrepl.DrillRole, pgrepl.DrillDatabase, pgrepl.DrillSchema))
	}
	if _, err := connect("node-b"); err == nil {
		t.Error("the drill's role could connect although no drill is open")
	}
	must(t, a.Access.OpenDrill(ctx))
	must(t, a.Access.OpenDrill(ctx)) // leftovers of another drill
	if _, err := connect("runner-1", "runner"); err == nil || !strings.Contains(err.Error(), "28000") {
		t.Errorf("connecting with a runner's certificate: got %v, want SQLSTATE 28000", err)
	}
	c, err := connect("node-b")
	must(t, err)
	defer c.Close(ctx)
	if _, err := c.Exec(ctx, "create table probe (id int); insert into probe values (1)"); err != nil {
		t.Error(err)
	}
	if _, err := c.Exec(ctx, "insert into public.notes values (1)"); err == nil || !strings.Contains(err.Error(), "42501") {
		t.Errorf("writing outside the drill's schema: got %v, want SQLSTATE 42501", err)
	}
	must(t, a.Access.AllowClients(ctx, false))
	if _, err := connect("node-b"); err == nil || !strings.Contains(err.Error(), "28000") {
		t.Errorf("connecting while clients are denied: got %v, want SQLSTATE 28000", err)
	}
	must(t, a.Access.AllowClients(ctx, true))
	again, err := connect("node-b")
	must(t, err)
	defer again.Close(ctx)
	must(t, a.Access.CloseDrill(ctx))
	must(t, a.Access.CloseDrill(ctx))
	if _, err := again.Exec(ctx, "select 1"); err == nil {
		t.Error("a session outlived the drill")
	}
	if left := a.query(t, "select ((select count(*) from pg_roles where rolname = '"+pgrepl.DrillRole+"') + (select count(*) from pg_namespace where nspname = '"+pgrepl.DrillSchema+"'))::text"); left != "0" {
		t.Errorf("the drill left %s roles or schemas behind, want 0", left)
	}
}
