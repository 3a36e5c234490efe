package pgrepl_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Accepted rules can become invalid later. PostgreSQL then keeps the rules with which a promotion
// has denied clients. That is reported, and the repair takes effect by itself.
func TestRulesThatBecomeInvalid(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	dir := filepath.Dir(a.Instance.ConfigFile)
	admins := filepath.Join(dir, "admins")
	refresh := func(want string) {
		t.Helper()
		problem, err := a.Access.RefreshRules(ctx)
		if must(t, err); !strings.Contains(problem, want) || want == "" && problem != "" {
			t.Errorf("the problem is %q, want %q", problem, want)
		}
	}
	must(t, os.WriteFile(admins, []byte("postgres\n"), 0o644))
	must(t, os.WriteFile(filepath.Join(dir, "pg_hba.conf"), []byte("local all postgres trust\nhost all @"+admins+" 127.0.0.0/8 trust\n"), 0o644))
	refresh("")

	must(t, os.Rename(admins, admins+".away"))
	refresh("line 2 of ")
	must(t, a.Access.AllowClients(ctx, false))
	refresh("line 2 of ")
	must(t, a.Access.AllowClients(ctx, true))

	must(t, os.Rename(admins+".away", admins))
	refresh("")
	c, err := pgx.Connect(ctx, a.DSN())
	must(t, err)
	must(t, c.Close(ctx))
}
