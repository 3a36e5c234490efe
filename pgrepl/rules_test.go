package pgrepl_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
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
		r, err := a.Access.RefreshRules(ctx)
		if must(t, err); !strings.Contains(r.Problem, want) || r.Invalid != (want != "") || want == "" && r.Problem != "" {
			t.Errorf("the report is %+v, want %q", r, want)
		}
	}
	must(t, os.WriteFile(admins, []byte("postgres\n"), 0o644))
	hba, rules := filepath.Join(dir, "pg_hba.conf"), "local all postgres trust\nhost all @"+admins+" 127.0.0.0/8 trust\n"
	must(t, os.WriteFile(hba, []byte(rules), 0o644))
	refresh("")

	promoteWithoutFile := func(meanwhile func()) {
		t.Helper()
		must(t, a.Access.AllowClients(ctx, false))
		must(t, os.Rename(admins, admins+".away"))
		must(t, a.Access.AllowClients(ctx, true))
		meanwhile()
		must(t, os.Rename(admins+".away", admins))
		refresh("")
		c, err := pgx.Connect(ctx, a.DSN())
		must(t, err)
		must(t, c.Close(ctx))
	}
	promoteWithoutFile(func() {}) // the file is back before the next check
	promoteWithoutFile(func() { refresh("line 2 of ") })
	promoteWithoutFile(func() { // a rejected edit does not hide the problem
		must(t, os.WriteFile(hba, []byte(rules+"typo\n"), 0o644))
		refresh("line 2 of ")
		must(t, a.Access.AllowClients(ctx, false))
		refresh("line 2 of ")
		must(t, a.Access.AllowClients(ctx, true))
		must(t, os.WriteFile(hba, []byte(rules), 0o644))
	})
}

// The rules are checked every 10 s, and a pooled session lives as long as the server.
func TestCheckOfRulesLeaksNoMemory(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	memory := func() (kB int) {
		must(t, pgrepl.Row(ctx, a.Server, `select substring(pg_read_file('/proc/self/status') from 'RssAnon:\s*(\d+)')::int`, &kB))
		return kB
	}
	before := memory()
	for i := range 3 {
		maps := strings.Repeat(`kerberos /^(.*)@EXAMPLE\.COM$ \1`+"\n", 200+i)
		must(t, os.WriteFile(filepath.Join(filepath.Dir(a.Instance.ConfigFile), "pg_ident.conf"), []byte(maps), 0o644))
		_, err := a.Access.RefreshRules(ctx)
		must(t, err)
	}
	if grown := memory() - before; grown > 4000 {
		t.Errorf("the pooled session has grown by %d kB", grown)
	}
}

// PostgreSQL itself rejects a pg_hba.conf that is missing or has no rule. Our own rules hide that.
func TestMissingRulesAreNotAccepted(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.58")
	_, err := a.Access.RefreshRules(ctx)
	must(t, err)
	must(t, os.Remove(filepath.Join(filepath.Dir(a.Instance.ConfigFile), "pg_hba.conf")))
	r, err := a.Access.RefreshRules(ctx)
	if must(t, err); !strings.Contains(r.Problem, "is missing or has no rule") {
		t.Errorf("the problem is %q", r.Problem)
	}
	c, err := pgx.Connect(ctx, a.DSN())
	must(t, err)
	must(t, c.Close(ctx))
}

// SHOW hba_file names our copy, so tools add their rules there. Those work until the next failover.
func TestRuleInOurCopyIsReported(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	const rule = "host all app 10.0.0.0/24 scram-sha-256\n"
	appendTo := func(file, text string) (problem string) {
		t.Helper()
		old, err := os.ReadFile(file)
		must(t, err)
		must(t, os.WriteFile(file, append(old, text...), 0o640))
		r, err := a.Access.RefreshRules(ctx)
		if must(t, err); r.Invalid {
			t.Errorf("the report is %+v", r)
		}
		return r.Problem
	}
	ours, operators := a.query(t, "show hba_file"), filepath.Join(filepath.Dir(a.Instance.ConfigFile), "pg_hba.conf")
	for _, step := range []struct{ file, text, want string }{
		{operators, "", ""},
		{ours, "\n# a comment\nlocal all understudy_former peer\n", ""},
		{ours, rule, "move it to " + operators},
		{operators, rule, ""},
		{operators, "", ""},
	} {
		if got := appendTo(step.file, step.text); !strings.Contains(got, step.want) || step.want == "" && got != "" {
			t.Errorf("after %q in %s, the problem is %q, want %q", step.text, step.file, got, step.want)
		}
	}
	// PostgreSQL's error is blamed on the operator's file, which has no such line.
	must(t, a.Access.AllowClients(ctx, true)) // the next refresh then checks the rules
	text, err := os.ReadFile(ours)
	must(t, err)
	must(t, os.WriteFile(ours, append(text, "host all app typo\n"...), 0o640))
	if r, err := a.Access.RefreshRules(ctx); err != nil || !r.Invalid || !strings.Contains(r.Problem, ours) {
		t.Errorf("got %+v and %v, want a problem that names %s", r, err, ours)
	}
}

func TestChecksumOfRules(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	checksum := func(rules string) string {
		t.Helper()
		must(t, os.WriteFile(filepath.Join(filepath.Dir(a.Instance.ConfigFile), "pg_hba.conf"), []byte(rules), 0o644))
		_, err := a.Access.RefreshRules(ctx)
		must(t, err)
		r, err := a.Settings.ApplyShared(ctx, nil)
		must(t, err)
		return r.Rules
	}
	const rule = "host all app 10.0.0.0/24 scram-sha-256\n"
	first := checksum(rule)
	if got := checksum("# a comment\nhost  all  app  10.0.0.0  255.255.255.0  scram-sha-256\n"); got != first || got == "" {
		t.Errorf("the same rule has the checksums %q and %q", first, got)
	}
	if checksum(rule+"host all app 10.0.1.0/24 scram-sha-256\n") == first {
		t.Error("another rule keeps the checksum")
	}
	must(t, a.Access.AllowClients(ctx, false))
	if got := checksum(rule); got != "" {
		t.Errorf("got %q while clients are denied", got)
	}
}
