package pgrepl_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// EnsureRoles creates the roles on a stopped server and updates them on a primary. It is
// idempotent, and never turns a standby into a primary.
func TestRoles(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	// Single-user mode must ignore these. No standby starts on WAL that was written with the first.
	single := filepath.Join(filepath.Dir(a.ConfigFile), "conf.d", "single.conf")
	const minimal = "wal_level = minimal\nmax_wal_senders = 0\n"
	must(t, os.WriteFile(single, []byte(minimal+"statement_timeout = 1\ndefault_transaction_read_only = on\n"), 0o644))
	must(t, a.Setup.EnsureRoles(ctx))
	must(t, a.Setup.EnsureRoles(ctx))
	must(t, os.WriteFile(single, []byte(minimal), 0o644)) // for the test's sessions
	activate(t, a)
	must(t, a.Setup.EnsureRoles(ctx))
	a.sql(t, "revoke execute on function pg_read_binary_file(text) from understudy_replica")
	must(t, a.Setup.EnsureRoles(ctx))
	if got := a.query(t, "select has_function_privilege('understudy_replica', 'pg_read_binary_file(text)', 'execute')::text"); got != "true" {
		t.Errorf("the privilege is %s after EnsureRoles, want true", got)
	}
	if got := a.query(t, "select string_agg(rolname || ' ' || rolsuper || ' ' || rolreplication, ', ' order by rolname) from pg_roles where rolname like 'understudy%'"); got !=
		"understudy true true, understudy_replica false true" && got != "understudy true false, understudy_replica false true" {
		t.Errorf("roles: %s", got)
	}
	// Over the network, nobody can log in as the admin or replicate without a certificate.
	for _, role := range []string{pgrepl.AdminRole, pgrepl.ReplicaRole} {
		conf, err := pgx.ParseConfig(a.DSN())
		must(t, err)
		conf.User = role
		if c, err := pgx.ConnectConfig(ctx, conf); err == nil {
			c.Close(ctx)
			t.Errorf("%s could connect through the rules for clients", role)
		}
	}
	a.Instance.Stop(t)
	must(t, pgtest.PrepareBoot(a.Instance.DataDir))
	if err := a.Setup.EnsureRoles(ctx); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Errorf("on the data of a stopped standby: %v", err)
	}
}

// A primary restores a missing grant. It writes nothing otherwise, and neither does a standby.
func TestMissingGrantsAreRestored(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	apply := func() {
		t.Helper()
		if r, err := a.Settings.ApplyShared(ctx, nil); err != nil || r.Problem != "" {
			t.Fatalf("got %q, %v", r.Problem, err)
		}
	}
	a.sql(t, "revoke connect on database postgres from understudy_replica") // as an earlier version left it
	a.Stop(t)
	a.boot(t)
	apply()
	_, err := a.Replication.Promote(ctx)
	must(t, err)
	a.sql(t, "select pg_create_logical_replication_slot('seen', 'test_decoding')")
	apply()
	apply()
	const marks = "select count(*)::text from pg_logical_slot_get_changes('seen', null, null) where data like 'message:%prefix: understudy,%'"
	a.sql(t, "revoke connect on database postgres from public") // also flushes the WAL
	if got := a.query(t, marks); got != "1" {
		t.Errorf("%s transactions are marked as bookkeeping, want 1", got)
	}
	if got := a.query(t, "select has_database_privilege('understudy_replica', 'postgres', 'connect')::text"); got != "true" {
		t.Error("understudy_replica cannot connect")
	}
}

// A tool that manages roles may lock those that it does not know. Our open sessions outlive that.
func TestLockedRolesAreRestored(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	for _, lock := range []string{"understudy nologin", "understudy_replica nologin", "understudy_replica noreplication",
		"understudy_replica noinherit"} {
		a.wantProblem(t, "")
		a.sql(t, "alter role "+lock)
		a.wantProblem(t, "")
		const usable = `select count(*)::text from pg_roles
			where rolcanlogin and (rolname = 'understudy' or rolname = 'understudy_replica' and rolreplication)
			and pg_has_role(oid, 'pg_monitor', 'usage')`
		if got := a.query(t, usable); got != "2" {
			t.Fatalf("after %q, %s of our 2 roles are usable", lock, got)
		}
	}
}

// A standby keeps streaming when its role is dropped or renamed. It counts for the sync set again
// only after it has logged in with the new role.
func TestStandbyLogsInWithTheRestoredRole(t *testing.T) {
	t.Parallel()
	a, _ := newPair(t, "127.10.2.21", "127.10.2.22")
	for _, change := range []string{
		"drop owned by understudy_replica; drop role understudy_replica",
		"alter role understudy_replica rename to other",
	} {
		a.waitReplica(t, "node-b")
		a.sql(t, change)
		a.wantProblem(t, "")
		a.waitReplica(t, "node-b")
	}
}

// A hardening script may close the database that our sessions use. Open sessions outlive that.
func TestClosedDatabaseIsReopened(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.wantProblem(t, "")
	a.sqlIn(t, "template1", "alter database postgres allow_connections false")
	const want = "the database postgres is closed"
	if err := a.Monitor.Query(ctxOf(t)); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	}
	a.wantProblem(t, "")
	must(t, a.Monitor.Query(ctxOf(t)))
}

// Some operators hide the names of databases from their users.
func TestCloneWorksWithHiddenCatalogs(t *testing.T) {
	t.Parallel()
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	a.sql(t, "revoke select on pg_database, pg_tablespace from public, understudy_replica")
	a.wantProblem(t, "")
	must(t, a.Replication.EnsureSlots(ctxOf(t), "1", []string{"node-b"}))
	must(t, newNode(t, ca, "node-b", "127.10.2.12").Copier.Clone(ctxOf(t), a.upstream(), nil))
}
