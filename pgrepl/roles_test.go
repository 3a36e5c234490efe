package pgrepl_test

import (
	"errors"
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
	must(t, a.Setup.EnsureRoles(ctx))
	must(t, a.Setup.EnsureRoles(ctx))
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
