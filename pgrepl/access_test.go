package pgrepl_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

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
