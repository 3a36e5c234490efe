package pgrepl_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Observe distinguishes a server that is down, starting, up or frozen.
func TestObserveDistinguishesStates(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	o := a.Monitor.Observe(ctx)
	if o.State != pgrepl.StateUp || o.Primary != cluster.Yes || o.Position.LSN == 0 || o.SystemID == "" || !a.Data.Complete() {
		t.Errorf("up: %+v", o)
	}
	must(t, a.Monitor.Ping(ctx))
	must(t, a.Monitor.Query(ctx))

	a.Freeze(t)
	short, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	if o := a.Monitor.Observe(short); o.State != pgrepl.StateUnknown || o.Primary != cluster.Unknown || o.Problem == "" {
		t.Errorf("frozen: %+v", o)
	}
	cancel()
	a.Thaw(t)
	waitFor(t, "the server answers again", func() bool { return a.Monitor.Observe(ctx).State == pgrepl.StateUp })

	a.Kill(t)
	if o := a.Monitor.Observe(ctx); o.State != pgrepl.StateDown || o.Primary != cluster.Unknown {
		t.Errorf("killed: %+v", o)
	}
	if err := a.Monitor.Query(ctx); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Errorf("query: %v", err)
	}
	if err := a.Monitor.Ping(ctx); err == nil {
		t.Error("Ping succeeded on a killed server")
	}
	// A standby accepts no sessions before it is consistent. This one waits forever for the end of
	// a backup.
	must(t, pgtest.PrepareBoot(a.Instance.DataDir))
	pause := filepath.Join(filepath.Dir(a.Instance.ConfigFile), "conf.d", "zz.conf")
	must(t, os.WriteFile(pause, []byte("hot_standby = off\n"), 0o644))
	a.Launch(t)
	waitFor(t, "the server is starting and accepts no sessions", func() bool { return a.Monitor.Observe(ctx).State == pgrepl.StateStarting })
	if _, err := a.Replication.Detach(ctx); !errors.Is(err, pgrepl.ErrStarting) {
		t.Errorf("detach: %v", err)
	}
}

// WaitForDisconnect returns when the postmaster dies, even if its children are still alive.
func TestWaitForDisconnect(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	ended := make(chan time.Time, 1)
	go func() {
		if err := a.Monitor.WaitForDisconnect(ctx); err != nil && ctx.Err() == nil {
			ended <- time.Now()
		}
	}()
	waitFor(t, "the session is held", func() bool {
		return a.query(t, "select count(*)::text from pg_stat_activity where usename = 'understudy' and query = ''") != "0"
	})
	select {
	case <-ended:
		t.Fatal("the held session ended by itself")
	default:
	}
	p, err := os.FindProcess(a.PID())
	must(t, err)
	began := time.Now()
	must(t, p.Kill())
	t.Logf("noticed %v after the postmaster's death", (<-ended).Sub(began))

	stopped, cancel := context.WithCancel(ctx)
	cancel()
	if err := a.Monitor.WaitForDisconnect(stopped); err == nil {
		t.Error("WaitForDisconnect succeeded without a server")
	}
}

// InUse finds data that a join must not overwrite, both before and after Prepare. A stopped server
// stays stopped.
func TestInUse(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	expect := func(want string) {
		t.Helper()
		if got, err := a.Setup.InUse(ctx); err != nil || got != want {
			t.Errorf("in use: %q %v, want %q", got, err, want)
		}
	}
	expectStopped := func(want string) {
		t.Helper()
		expect(want)
		if _, err := os.Stat(filepath.Join(a.Instance.DataDir, "postmaster.pid")); err == nil {
			t.Error("a server runs")
		}
	}
	expectStopped("")
	a.Instance.Start(t)
	expect("")
	a.sql(t, "create role app")
	expect("role app")
	a.sql(t, "create table notes (n int)")
	expect("table public.notes in database postgres")
	a.sql(t, "create database app")
	expect("database app")
	a.Instance.Stop(t)
	expectStopped("database app")
	signal := filepath.Join(a.Instance.DataDir, "standby.signal")
	must(t, os.WriteFile(signal, nil, 0o600))
	expectStopped("standby of another server")
	recovery := filepath.Join(a.Instance.DataDir, "recovery.signal")
	must(t, os.Rename(signal, recovery))
	expectStopped("an unfinished recovery")
	must(t, os.Remove(recovery))
	activate(t, a)
	expect("database app")
	a.sql(t, "drop database app")
	a.sql(t, "drop table notes")
	a.sql(t, "drop role app")
	expect("")
}

// A join may follow the host's boot so closely that the server starts while InUse runs.
func TestInUseWhileTheServerStarts(t *testing.T) {
	t.Parallel()
	i := pgtest.New(t, "127.10.2.11")
	cfg := configOf(i, "node-a")
	cfg.BinDir = filepath.Join(filepath.Dir(i.DataDir), "bin")
	asked := filepath.Join(i.DataDir, "asked")
	script := `#!/bin/sh
test "$1" != --single || until touch ` + asked + ` && test -s "$4/postmaster.pid"; do sleep 0.05; done
exec ` + pgtest.BinDir + `/postgres "$@"`
	must(t, os.Mkdir(cfg.BinDir, 0o755))
	must(t, os.WriteFile(filepath.Join(cfg.BinDir, "postgres"), []byte(script), 0o755))
	must(t, os.Symlink(filepath.Join(pgtest.BinDir, "psql"), filepath.Join(cfg.BinDir, "psql")))
	s, err := pgrepl.New(cfg)
	must(t, err)
	defer s.Close()
	ctx, done := ctxOf(t), make(chan error, 1)
	go func() {
		_, err := s.Setup.InUse(ctx)
		done <- err
	}()
	must(t, wait.Until(ctx, 10*time.Millisecond, func() (bool, error) {
		_, err := os.Stat(asked)
		return err == nil || len(done) > 0, nil
	}))
	i.Start(t)
	must(t, <-done)
}

// Release removes all of understudy's files and leaves the operator's unchanged, on a primary and
// on a standby.
func TestReleaseRestoresOriginals(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := bareNode(t, ca, "node-a", "127.10.2.11")
	before := tree(t, filepath.Dir(a.Instance.ConfigFile))
	activate(t, a)
	if got := a.query(t, "show hba_file"); !strings.Contains(got, "/understudy/") {
		t.Errorf("hba_file is %s, want understudy's file", got)
	}
	for name, want := range map[string]string{"wal_level": "logical", "restart_after_crash": "off", "ssl": "on", "wal_log_hints": "on",
		"track_commit_timestamp": "on", "synchronous_standby_names": "", "full_page_writes": "on"} {
		if got := a.query(t, "show "+name); got != want {
			t.Errorf("%s = %q, want %q", name, got, want)
		}
	}
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	a.sql(t, "select pg_create_physical_replication_slot('theirs', true)")
	must(t, a.Divergence.Keep(ctx))
	must(t, a.Access.OpenDrill(ctx))
	a.sql(t, "create table notes as select 1 n")
	a.sql(t, "create schema understudy authorization understudy")
	a.sql(t, "create database invalid")
	a.sql(t, invalidate)
	b := newStandby(t, ca, "node-b", "127.10.2.12", a)
	if err := a.Setup.Release(ctx); !errors.Is(err, pgrepl.ErrRunning) {
		t.Errorf("Release of a running server: got %v, want ErrRunning", err)
	}
	for _, n := range []*node{b, a} {
		n.Instance.Stop(t)
		must(t, n.Setup.Release(ctx))
		must(t, n.Setup.Release(ctx)) // again
		if after := tree(t, filepath.Dir(n.Instance.ConfigFile)); n == a && after != before {
			t.Errorf("before:\n%s\nafter:\n%s", before, after)
		}
		left, err := filepath.Glob(n.Instance.DataDir + ".*")
		must(t, err)
		if left = slices.DeleteFunc(left, func(f string) bool { return strings.Contains(f, "main.old-") }); len(left) > 0 {
			t.Errorf("%s: %v is left beside the data directory", n.name, left)
		}
		n.Instance.Start(t)
		for query, want := range map[string]string{
			"select pg_is_in_recovery()::text":                                              "false",
			"select n::text from notes":                                                     "1",
			"select count(*)::text from pg_roles where rolname like 'understudy%'":          "0",
			"select nspowner::regrole::text from pg_namespace where nspname = 'understudy'": "postgres",
			"select coalesce(string_agg(slot_name, ' '), '') from pg_replication_slots":     map[*node]string{a: "theirs"}[n],
			"select count(*)::text from pg_namespace where nspname = 'understudy_drill'":    "0",
			"select (current_setting('hba_file') like '%/understudy/%')::text":              "false",
		} {
			if got := n.query(t, query); got != want {
				t.Errorf("%s: %s: %q, want %q", n.name, query, got, want)
			}
		}
	}
}

// tree lists a folder with its contents.
func tree(t *testing.T, dir string) string {
	t.Helper()
	var b strings.Builder
	must(t, filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			b.WriteString(path + "\n")
			return err
		}
		text, err := os.ReadFile(path)
		b.WriteString(path + ": " + string(text) + "\n")
		return err
	}))
	return b.String()
}

// ALTER SYSTEM overrides all of understudy's files.
func TestOverriddenSettingIsReset(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	for _, set := range []string{"synchronous_standby_names = '*'", "wal_level = logical", "work_mem = '7MB'"} {
		a.sql(t, "alter system set "+set)
	}
	if problems := a.Setup.Preflight(ctx); len(problems) != 1 {
		t.Errorf("preflight: %v", problems)
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{}))
	const settings = "select concat_ws(',', current_setting('synchronous_standby_names'), current_setting('fsync'), current_setting('work_mem'))"
	if got := a.query(t, settings); got != ",on,7MB" {
		t.Errorf("after a change of the quorum the settings are %q", got)
	}
	a.sql(t, "alter system set fsync = off")
	_, err := a.Settings.ApplyShared(ctx, nil)
	must(t, err)
	if problems := a.Setup.Preflight(ctx); len(problems) != 0 {
		t.Errorf("preflight: %v", problems)
	}
}

// A server that keeps asking a slow archive for WAL never has a final position.
func TestDetachIgnoresTheOperatorsRestoreCommand(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.Kill(t)
	conf, err := os.ReadFile(a.Config.ConfigFile)
	must(t, err)
	must(t, os.WriteFile(a.Config.ConfigFile, append(conf, "\nrestore_command = 'sleep 0.3; false'\n"...), 0o644))
	a.boot(t)
	ctx, cancel := context.WithTimeout(ctxOf(t), 20*time.Second)
	defer cancel()
	_, err = a.Replication.Detach(ctx)
	must(t, err)
}

// An earlier version may have written other settings.
func TestStaticConfigurationIsUpdated(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	file := pgrepl.StaticFile(a.Config.ConfigFile)
	read := func() string {
		text, err := os.ReadFile(file)
		must(t, err)
		return string(text)
	}
	waitForTimeout := func(want string) {
		must(t, wait.Until(ctx, 10*time.Millisecond, func() (bool, error) { return a.query(t, "show wal_sender_timeout") == want, nil }))
	}
	current := read()
	must(t, os.WriteFile(file, []byte(current+"wal_sender_timeout = '1min'\n"), 0o640))
	a.sql(t, "select pg_reload_conf()")
	waitForTimeout("1min")
	must(t, a.Settings.UpdateStatic(ctx))
	if got := read(); got != current {
		t.Fatalf("the file was not updated:\n%s", got)
	}
	waitForTimeout("10s")

	conf := configOf(a.Instance, "node-a")
	conf.Parameters = map[string]string{"work_mem": "much"}
	mistyped, err := pgrepl.New(conf)
	must(t, err)
	defer mistyped.Close()
	if err := mistyped.Settings.UpdateStatic(ctx); err == nil || read() != current {
		t.Errorf("a value with which the server cannot start was accepted: %v\n%s", err, read())
	}
}

// postgres-helper and check-runner must start with such a parameter, or no node is active after a
// reboot. The server keeps its old settings, and an alarm says so.
func TestRejectedParametersAreReported(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	before, err := os.ReadFile(pgrepl.StaticFile(a.ConfigFile))
	must(t, err)
	for name, value := range map[string]string{"wal_level": "replica", "synchronous_commit": "off", "work_mem": "much"} {
		conf := configOf(a.Instance, "node-a")
		conf.Parameters = map[string]string{name: value}
		s, err := pgrepl.New(conf)
		must(t, err)
		t.Cleanup(s.Close)
		if s.Settings.UpdateStatic(ctx) == nil {
			t.Errorf("%s = %s was accepted", name, value)
		}
		if name != "work_mem" && !strings.Contains(fmt.Sprint(s.Setup.Preflight(ctx)), name) {
			t.Errorf("Preflight does not name %s", name)
		}
		if after, _ := os.ReadFile(pgrepl.StaticFile(a.ConfigFile)); string(after) != string(before) {
			t.Fatalf("%s has changed the settings:\n%s", name, after)
		}
		if r, err := s.Settings.ApplyShared(ctx, nil); err != nil || !strings.Contains(r.Problem, "postgres.parameters") {
			t.Errorf("with %s: got the problem %q, %v", name, r.Problem, err)
		}
	}
}

func TestCommitsThatDoNotWaitAreReported(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.sql(t, "create role app")
	for _, scope := range []string{"system", "database postgres", "role app", "role app in database postgres", "role all"} {
		for value, want := range map[string]string{"local": "ALTER " + scope + " RESET synchronous_commit", "remote_apply": ""} {
			a.sql(t, "alter "+scope+" set synchronous_commit = "+value)
			r, err := a.Settings.ApplyShared(ctx, nil)
			if err != nil || !strings.EqualFold(r.AsyncCommits, want) {
				t.Errorf("with %s for %s: got %q, %v; want %q", value, scope, r.AsyncCommits, err, want)
			}
		}
		a.sql(t, "alter "+scope+" reset synchronous_commit")
	}

	// A subscription has a setting of its own, which is off by default.
	a.sql(t, "create subscription feed connection 'host=127.0.0.1' publication p with (connect = false)")
	r, err := a.Settings.ApplyShared(ctx, nil)
	if want := "ALTER SUBSCRIPTION feed SET (synchronous_commit = on) -- in database postgres"; err != nil || r.AsyncCommits != want {
		t.Fatalf("with a subscription: got %q, %v; want %q", r.AsyncCommits, err, want)
	}
	a.sql(t, r.AsyncCommits)
	if r, err := a.Settings.ApplyShared(ctx, nil); err != nil || r.AsyncCommits != "" {
		t.Errorf("after the remedy: got %q, %v", r.AsyncCommits, err)
	}

	// The report must last until commits wait again, whichever file has lowered the setting.
	for _, file := range []string{filepath.Join(a.Instance.DataDir, "postgresql.auto.conf"), filepath.Join(filepath.Dir(a.ConfigFile), "conf.d/zz.conf")} {
		must(t, os.WriteFile(file, []byte("synchronous_commit = off\n"), 0o644))
		a.sql(t, "select pg_reload_conf()")
		waitFor(t, "the setting is off", func() bool { return a.query(t, "show synchronous_commit") == "off" })
		for range 2 {
			r, err := a.Settings.ApplyShared(ctx, nil)
			if err != nil || r.AsyncCommits == "" {
				t.Fatalf("with %s: no report while commits do not wait: %v", file, err)
			}
			a.sql(t, r.AsyncCommits)
		}
		waitFor(t, "the setting is on", func() bool { return a.query(t, "show synchronous_commit") == "on" })
		if r, err := a.Settings.ApplyShared(ctx, nil); err != nil || r.AsyncCommits != "" {
			t.Errorf("with %s, after the remedies: got %q, %v", file, r.AsyncCommits, err)
		}
	}
}

// Settings in conf.d have no effect unless postgresql.conf includes it.
func TestPrepareNeedsConfD(t *testing.T) {
	t.Parallel()
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	text, err := os.ReadFile(a.Instance.ConfigFile)
	must(t, err)
	must(t, os.WriteFile(a.Instance.ConfigFile, []byte(strings.ReplaceAll(string(text), "include_dir = 'conf.d'", "")), 0o644))
	err = a.Setup.Prepare(ctxOf(t))
	if !errors.Is(err, pgrepl.ErrOverridden) || !strings.Contains(err.Error(), "include_dir = 'conf.d'") {
		t.Errorf("prepare: %v", err)
	}
}

// A second Prepare applies new parameters and keeps the settings of the node's role.
func TestPrepareIsRepeated(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	conf := configOf(a.Instance, "node-a")
	conf.Parameters = map[string]string{"work_mem": "5MB"}
	again, err := pgrepl.New(conf)
	must(t, err)
	defer again.Close()
	must(t, again.Setup.Prepare(ctx))
	if o := a.Monitor.Observe(ctx); o.AllowClients != cluster.Yes || o.Quorum == nil || o.Quorum.K != 0 {
		t.Errorf("after the second Prepare: %+v", o)
	}
	waitFor(t, "the new parameter is in effect", func() bool { return a.query(t, "show work_mem") == "5MB" })
}

func TestCountUnlogged(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.1.91")
	for _, step := range []struct {
		statement string
		want      int
	}{
		{"create unlogged table queue (id serial primary key, body text)", 0},
		{"insert into queue (body) values ('x')", 1},
		{"alter table queue set logged", 0},
	} {
		n.sql(t, step.statement)
		if got, err := n.Setup.CountUnlogged(ctxOf(t), "postgres"); err != nil || got != step.want {
			t.Errorf("after %q: got %d, %v; want %d", step.statement, got, err, step.want)
		}
	}
}

// The job queue has an UNLOGGED table with a row. A snapshot carries that row to a new host.
func TestCountUnloggedLeavesOutTheJobQueue(t *testing.T) {
	t.Parallel()
	n, ctx := newPrimary(t, pgtest.NewCA(t), "node-a", "127.71.6.41"), ctxOf(t)
	want := func(count int, when string) {
		t.Helper()
		if got, err := n.Setup.CountUnlogged(ctx, "shop"); err != nil || got != count {
			t.Errorf("%s: got %d, %v; want %d", when, got, err, count)
		}
	}
	n.sql(t, "create database shop")
	n.sqlIn(t, "shop", "create schema understudy_jobs; create unlogged table understudy_jobs.river_leader as select 'a' leader_id")
	want(0, "in a cluster")
	n.Instance.Stop(t)
	must(t, n.Setup.Release(ctx))
	n.Instance.Start(t)
	want(0, "after a teardown")
	n.sqlIn(t, "shop", "insert into understudy_jobs.river_leader values ('a')")
	want(0, "after the restore of a snapshot")
	n.sqlIn(t, "shop", "create unlogged table cache as select 1 n")
	want(1, "with a table of the application")
	n.Instance.Stop(t)
	want(2, "without a server to ask")
}
