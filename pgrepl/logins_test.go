package pgrepl_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A witness can get a certificate for any node name, such as postgres.
func TestCertificateOfAMemberIsNoDatabaseUser(t *testing.T) {
	t.Parallel()
	ctx, ca := ctxOf(t), pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	write := func(file, hba string) {
		must(t, os.WriteFile(filepath.Join(filepath.Dir(file), "pg_hba.conf"), []byte(hba), 0o644))
	}
	write(a.Instance.ConfigFile, "local all postgres trust\n")
	_, err := a.Access.RefreshRules(ctx)
	must(t, err)
	write(a.Instance.ConfigFile, "local all postgres trust\nhostssl all all all cert\n")
	if r, err := a.Access.RefreshRules(ctx); err != nil || !strings.HasPrefix(r.Problem, "line 2 of ") {
		t.Errorf("the problem is %q, %v", r.Problem, err)
	}
	if _, err := connectWith(t, a, ca.Issue(t, "postgres", "127.10.2.12", "witness"), "dbname=postgres user=postgres"); err == nil {
		t.Error("the witness has logged in as the superuser")
	}
	checkCertRuleWithoutAcceptedRules(t, a)

	b := bareNode(t, ca, "node-b", "127.10.2.12")
	for rule, problems := range map[string]int{
		"hostssl all all 10.0.0.0 255.0.0.0 cert map=m":                 1,
		"hostssl all all all trust clientcert=verify-ca":                1,
		"hostssl all all all cert clientname=DN map=m":                  1,
		"hostssl all all all \\\n \"cert\"":                             1,
		"hostssl cert cert all scram-sha-256 clientcert=verify-full":    0,
		"hostssl all all all scram-sha-256 # no longer the method cert": 0,
	} {
		write(b.ConfigFile, rule+"\n")
		if got := b.Setup.Preflight(ctx); len(got) != problems {
			t.Errorf("%s: got %q, want %d problems", rule, got, problems)
		}
	}
}

// Without accepted rules, a rule with the method cert and those after it have no effect.
func checkCertRuleWithoutAcceptedRules(t *testing.T, a *node) {
	ctx, dir := ctxOf(t), filepath.Dir(a.Instance.ConfigFile)
	accepted := filepath.Join(dir, "understudy", "accepted-rules.json")
	hba := []byte("host template1 all all trust\nhostssl all all all \\\n cert\nhost all all all trust\n")
	must(t, os.WriteFile(filepath.Join(dir, "pg_hba.conf"), hba, 0o644))
	admits := func(name, database string) bool {
		c, err := connectWith(t, a, a.ca.Issue(t, name, "127.10.2.12", "witness"), "user=postgres dbname="+database)
		if err == nil {
			must(t, c.Close(ctx))
		}
		return err == nil
	}
	reopen := func() {
		must(t, a.Access.AllowClients(ctx, false))
		must(t, a.Access.AllowClients(ctx, true))
	}
	expectCut := func(when string) {
		t.Helper()
		early, byCert, late := admits("w", "template1"), admits("postgres", "postgres"), admits("w", "postgres")
		if !early || byCert || late {
			t.Errorf("%s: admitted before the rule %t, by it %t, after it %t", when, early, byCert, late)
		}
	}
	must(t, os.Remove(accepted))
	reopen()
	expectCut("before any rules are accepted")

	earlier, err := json.Marshal(map[string][]byte{"HBA": hba})
	must(t, err)
	must(t, os.WriteFile(accepted, earlier, 0o644))
	if reopen(); !admits("postgres", "postgres") {
		t.Error("a rule that an earlier build has accepted has no effect")
	}

	must(t, os.WriteFile(accepted, []byte("damaged"), 0o644))
	r, err := a.Access.RefreshRules(ctx)
	if err != nil || !strings.HasPrefix(r.Problem, "line 3 of ") || !strings.Contains(r.Problem, "have no effect") {
		t.Errorf("the problem is %q, %v", r.Problem, err)
	}
	expectCut("after damage to the accepted rules")
}

// The owner of the jobs' database swaps it for another after OpenJobs has checked it.
func TestJobQueueRefusesASwappedDatabase(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.sql(t, "create role app login createdb")
	asApp := func(database string, statements ...string) {
		c, err := pgx.Connect(ctx, fmt.Sprintf("host=%s port=%d user=app dbname=%s sslmode=disable", a.Instance.Address, a.Instance.Port, database))
		must(t, err)
		defer c.Close(ctx)
		for _, s := range statements {
			_, err := c.Exec(ctx, s)
			must(t, err)
		}
	}
	asApp("postgres", "create database app", "create database forged")
	asApp("forged", "create schema understudy_jobs", "grant all on schema understudy_jobs to public",
		"create function understudy_jobs.yes(oid, regrole) returns bool language sql as 'select true'",
		"create operator understudy_jobs.= (leftarg = oid, rightarg = regrole, function = understudy_jobs.yes)")
	conf, err := a.Access.OpenJobs(ctx, "app")
	must(t, err)
	pool, err := pgxpool.NewWithConfig(ctx, conf)
	must(t, err)
	defer pool.Close()
	must(t, pool.Ping(ctx))
	pool.Reset()
	asApp("postgres", "alter database app rename to former", "alter database forged rename to app")
	if err := pool.Ping(ctx); err == nil || !strings.Contains(err.Error(), "belongs to another role") {
		t.Errorf("a session in the forged database: got %v", err)
	}
	asApp("postgres", "drop database app", "create database app")
	if err := pool.Ping(ctx); err == nil || !strings.Contains(err.Error(), "is missing; restart understudy-job-runner") {
		t.Errorf("a session in a new database: got %v", err)
	}
}

// From PostgreSQL 16 on, whoever creates a role administers it.
func TestJobQueueRefusesTheApplicationsRole(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.sql(t, "create role app; create role understudy_jobs login")
	for _, c := range []struct {
		change  string
		refused bool
	}{
		{"grant understudy_jobs to app with admin option", true},
		{"revoke admin option for understudy_jobs from app; alter role understudy_jobs password 'known'", true},
		{"alter role understudy_jobs password null", false}, // an operator may add ordinary members
	} {
		a.sql(t, c.change)
		if _, err := a.Access.OpenJobs(ctxOf(t), "postgres"); (err != nil) != c.refused {
			t.Errorf("after %q: got %v", c.change, err)
		}
	}
}
