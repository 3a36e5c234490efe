package pgrepl_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gofrs/flock"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// surround adds lines to the start and the end of postgresql.conf. It returns the number of the
// first line of after.
func (n *node) surround(t *testing.T, before, after string) int {
	t.Helper()
	conf, err := os.ReadFile(n.ConfigFile)
	must(t, err)
	must(t, os.WriteFile(n.ConfigFile, []byte(before+string(conf)+after), 0o644))
	return strings.Count(before+string(conf), "\n") + 1
}

// A promotion must not end at a recovery target that an earlier restore has left behind.
func TestSettingsThatLoseDataHaveNoEffect(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	b.Stop(t)
	line := b.surround(t, "recovery_min_apply_delay = '1h'\n", "recovery_target_time = '2001-01-01'\nfsync = off\nfull_page_writes = off\n")
	b.boot(t)
	a.sql(t, "create table notes as select 1 n")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has received the commit", func() bool { return b.Monitor.Observe(ctx).Position.LSN >= end })
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	_, err := b.Replication.Promote(ctx)
	must(t, err)
	const state = `select concat_ws(' ', to_regclass('notes'), current_setting('fsync'), current_setting('full_page_writes'),
		current_setting('recovery_min_apply_delay'))`
	if got := b.query(t, state); got != "notes on on 0" {
		t.Errorf("after the promotion: %q", got)
	}
	r, err := b.Settings.ApplyShared(ctx, nil)
	if want := fmt.Sprintf("line %d of %s", line, b.ConfigFile); err != nil || !strings.Contains(r.Problem, want) {
		t.Errorf("got the problem %q, %v; want %q", r.Problem, err, want)
	}
}

// With any revocation list, PostgreSQL demands one of our CA too, and would refuse every standby.
func TestRevocationListOfAFormerCAHasNoEffect(t *testing.T) {
	t.Parallel()
	ca := pgtest.NewCA(t)
	a := bareNode(t, ca, "node-a", "127.10.2.11")
	dir := filepath.Dir(a.ConfigFile)
	must(t, os.WriteFile(dir+"/root.crl", pgtest.NewCA(t).CRL(t), 0o644))
	a.surround(t, fmt.Sprintf("ssl_crl_file = '%s/root.crl'\nssl_crl_dir = '%[1]s'\n", dir), "")
	activate(t, a)
	must(t, a.Replication.EnsureSlots(ctxOf(t), "1", []string{"node-b"}))
	newStandby(t, ca, "node-b", "127.10.2.12", a)
}

// By default, libpq reads such a list from the home of PostgreSQL's user, at each new connection.
func TestRevocationListInTheHomeHasNoEffect(t *testing.T) {
	t.Parallel()
	ctx, ca, home := ctxOf(t), pgtest.NewCA(t), pgtest.Dir(t)
	must(t, os.Mkdir(home+"/.postgresql", 0o755))
	must(t, os.WriteFile(home+"/.postgresql/root.crl", pgtest.NewCA(t).CRL(t), 0o644))
	a := bareNode(t, ca, "node-a", "127.10.2.11")
	activate(t, a)
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	b := newNode(t, ca, "node-b", "127.10.2.12")
	must(t, b.Copier.Clone(ctx, a.upstream(), nil))
	b.Env = []string{"HOME=" + home}
	b.boot(t)
	b.waitStreaming(t)
}

func TestPreflightNamesLinesThatOverrideOurSettings(t *testing.T) {
	t.Parallel()
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	etc := filepath.Dir(a.ConfigFile)
	for file, text := range map[string]string{
		"conf.d/tuning.conf":           "wal_log_hints = off\n",
		"conf.d/understudy-local.conf": "wal_log_hints = off\nsynchronous_standby_names = ''\n", // between our two files
		"conf.d/zz.conf":               "hot_standby = off\nssl = off\n",
		"conf.d/zz.conf.bak":           "wal_level = minimal\n",
		"old standby.conf":             "# left over\nprimary_conninfo = 'host=old password=secret'\n",
	} {
		must(t, os.WriteFile(filepath.Join(etc, file), []byte(text), 0o644))
	}
	line := a.surround(t, "full_page_writes = off\n", "  Fsync off# fast\ninclude 'old standby.conf'\ninclude_if_exists = 'none'\n"+
		"#wal_level = minimal\nwal_level='logical' # as ours\nssl = true\nlisten_addresses = '*'\nwork_mem = 8MB\n")
	want := []string{
		"line 2 of " + etc + "/conf.d/understudy-local.conf sets synchronous_standby_names",
		"line 1 of " + etc + "/conf.d/zz.conf sets hot_standby",
		fmt.Sprintf("line %d of %s sets fsync", line, a.ConfigFile),
		"line 2 of " + etc + "/old standby.conf sets primary_conninfo",
	}
	got := a.Setup.Preflight(ctxOf(t))
	if len(got) != len(want) {
		t.Fatalf("got %q, want %q", got, want)
	}
	for i, p := range got {
		if !strings.Contains(p.What, want[i]) || strings.Contains(p.What, "secret") {
			t.Errorf("got %q, want %q", p.What, want[i])
		}
	}
}

// Debian's line comes before include_dir, but none of our files overrides it.
func TestReportNamesAnotherDataDirectory(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	dir := a.Instance.DataDir
	good, err := os.ReadFile(a.ConfigFile)
	must(t, err)
	check := func(configured string, reported bool) {
		t.Helper()
		must(t, os.WriteFile(a.ConfigFile, []byte(strings.Replace(string(good), dir, configured, 1)), 0o644))
		r, err := a.Settings.ApplyShared(ctxOf(t), nil)
		if err != nil || strings.Contains(r.Problem, "data_directory") != reported {
			t.Errorf("%s: got the problem %q, %v", configured, r.Problem, err)
		}
	}
	check(dir+"/", false)
	check(dir+"-new", true)
	a.Stop(t)
	check(dir+"-new", true)

	must(t, errors.Join(os.WriteFile(a.ConfigFile, good, 0o644), os.Rename(dir, dir+"-new"), os.Symlink(dir+"-new", dir)))
	if r, err := a.Settings.ApplyShared(ctxOf(t), nil); err != nil || !strings.Contains(r.Problem, "symbolic link") {
		t.Errorf("behind a link: got the problem %q, %v", r.Problem, err)
	}
}

// start and join refuse such a link, but an operator can add it later and keep it. It must not
// hide other problems then.
func TestReportNamesLinkedWAL(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	dir, elsewhere := filepath.Join(a.Instance.DataDir, "pg_wal"), a.Instance.DataDir+"-wal"
	check := func(when string) {
		t.Helper()
		if r, err := a.Settings.ApplyShared(ctxOf(t), nil); err != nil || !r.MovedWAL || r.Problem != "" {
			t.Errorf("%s: got MovedWAL %v and the problem %q, %v", when, r.MovedWAL, r.Problem, err)
		}
	}
	a.Stop(t)
	must(t, errors.Join(os.Rename(dir, elsewhere), os.Symlink(elsewhere+"-unmounted", dir)))
	check("without its disk")
	must(t, errors.Join(os.Remove(dir), os.Symlink(elsewhere, dir)))
	a.Start(t)
	check("while the server runs")
}

// PostgreSQL ignores every reload while a file has such an error, so no failover would end.
func TestReportNamesLineThatBlocksReloads(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	good, err := os.ReadFile(a.ConfigFile)
	must(t, err)
	for _, c := range []struct{ text, want string }{
		{"work_men = 'secret'\n", "unrecognized configuration parameter"},
		{"work_mem = 'secret\n", "syntax error"},
		{"include 'missing.conf'\n", "could not open file"},
		{"work_mem = 7MB\nwork_mem = 8MB\nsome_extension.option = 1\n", ""},
		{"max_files_per_process = 777\n", ""}, // needs a restart
		{"", ""},
	} {
		must(t, os.WriteFile(a.ConfigFile, good, 0o644))
		where := fmt.Sprintf("line %d of %s", a.surround(t, "", c.text), a.ConfigFile)
		a.sql(t, "select pg_reload_conf()")
		r, err := a.Settings.ApplyShared(ctx, nil)
		must(t, err)
		named := strings.Contains(r.Problem, where) && strings.Contains(r.Problem, c.want)
		if c.want == "" && r.Problem != "" || c.want != "" && !named || strings.Contains(r.Problem, "secret") {
			t.Errorf("%q: got the problem %q, want %q", c.text, r.Problem, c.want)
		}
	}
	// The removal of a setting that needs a restart is an error in pg_file_settings too.
	a.Stop(t)
	a.surround(t, "", "max_files_per_process = 777\n")
	a.boot(t)
	must(t, os.WriteFile(a.ConfigFile, good, 0o644))
	if r, err := a.Settings.ApplyShared(ctx, nil); err != nil || r.Problem != "" {
		t.Errorf("after a removal: got the problem %q, %v", r.Problem, err)
	}
}

// An invalid value blocks no reload, but the server's next start fails.
func TestReportNamesInvalidValue(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.surround(t, "", "max_files_per_process = 777\nlog_min_messages = fatal\n") // the first needs a restart
	good, err := os.ReadFile(a.ConfigFile)
	must(t, err)
	for _, c := range []struct {
		text    string
		invalid bool
	}{
		{"", false},
		{"max_files_per_process = 'secret'\n", true}, // while its restart is pending
		{"Work_Mem = 'secret'\n", true},
		{"shared_buffers = 1\n", true},
		{"timezone = 'secret'\n", true}, // our session has its own
		{"log_connections = 'secret'\n", true},
		{"default_with_oids = on\n", true}, // PostgreSQL's message lacks the name
		{"work_mem = 'secret'\nwork_mem = 8MB\n", false},
		{"shared_buffers = 32MB\n", false},
	} {
		must(t, os.WriteFile(a.ConfigFile, good, 0o644))
		where := fmt.Sprintf("line %d of %s", a.surround(t, "", c.text), a.ConfigFile)
		a.sql(t, "select pg_reload_conf()")
		r, err := a.Settings.ApplyShared(ctx, nil)
		must(t, err)
		named := strings.Contains(r.Problem, where+" has an invalid value")
		if !c.invalid && r.Problem != "" || c.invalid && !named || strings.Contains(r.Problem, "secret") {
			t.Errorf("%q: got the problem %q", c.text, r.Problem)
		}
	}
}

// wantProblem checks the problem in the report on the settings. An empty want means none.
func (n *node) wantProblem(t *testing.T, want string) {
	t.Helper()
	r, err := n.Settings.ApplyShared(ctxOf(t), nil)
	if err != nil || !strings.Contains(r.Problem, want) || want == "" && r.Problem != "" {
		t.Errorf("got the problem %q, %v; want %q", r.Problem, err, want)
	}
}

// A tablespace blocks every rewind and clone, and only clients of an active node can remove it.
func TestReportNamesTablespace(t *testing.T) {
	t.Parallel()
	a, dir := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11"), pgtest.Dir(t)
	a.Own(t, dir)
	a.sql(t, "create tablespace fast location '"+dir+"'")
	a.wantProblem(t, "tablespace fast")
	a.sql(t, "drop tablespace fast")
	a.wantProblem(t, "")
}

// Configuration management may purge conf.d, or replace postgresql.conf.
func TestMissingConfigurationIsReportedAndRewritten(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	dir := filepath.Join(filepath.Dir(a.ConfigFile), "conf.d")
	for _, name := range []string{"understudy.conf", "understudy-dynamic.conf", ""} {
		must(t, os.RemoveAll(filepath.Join(dir, name)))
		a.wantProblem(t, filepath.Join(dir, name))
		must(t, a.Settings.UpdateStatic(ctxOf(t)))
		a.wantProblem(t, "")
	}
	// The sync set is lost with its file, so commits must wait until handler-runner sets it again.
	waitFor(t, "the quorum is locked", func() bool { return strings.Contains(a.query(t, "show synchronous_standby_names"), pgrepl.Nobody) })

	text, err := os.ReadFile(a.ConfigFile)
	must(t, err)
	must(t, os.WriteFile(a.ConfigFile, []byte(strings.ReplaceAll(string(text), "include_dir = 'conf.d'", "")), 0o644))
	a.wantProblem(t, "include_dir = 'conf.d'")
	a.Stop(t)
	a.wantProblem(t, "include_dir = 'conf.d'")

	must(t, a.Setup.ReleaseFiles())
	must(t, a.Settings.UpdateStatic(ctxOf(t)))
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("after a teardown, conf.d has %v, %v", left, err)
	}
}

// A restart of postgres-helper does not help if understudy's own folder is gone too.
func TestMissingOwnFolderIsReported(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	for _, name := range []string{"understudy", "conf.d"} {
		must(t, os.RemoveAll(filepath.Join(filepath.Dir(a.ConfigFile), name)))
		must(t, a.Settings.UpdateStatic(ctxOf(t)))
		a.wantProblem(t, `original.json is missing; see "PostgreSQL's configuration was replaced"`)
	}
}

// UpdateStatic may write a new dynamic file and then fail before its reload. The server still has
// its upstream, so Detach must not take the new file for being in effect.
func TestDetachAfterRewriteWithoutReload(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	_, b := newPair(t, "127.10.9.54", "127.10.9.55")
	dir := filepath.Join(filepath.Dir(b.ConfigFile), "conf.d")
	must(t, os.Remove(filepath.Join(dir, "understudy-dynamic.conf")))
	must(t, os.WriteFile(filepath.Join(dir, "zz.conf"), []byte("restart_after_crash = on\n"), 0o644))
	restarted, err := pgrepl.New(configOf(b.Instance, b.name))
	must(t, err)
	defer restarted.Close()
	if restarted.Settings.UpdateStatic(ctx) == nil {
		t.Fatal("UpdateStatic accepts an overridden setting")
	}
	_, err = restarted.Replication.Detach(ctx)
	must(t, err)
	if o := restarted.Monitor.Observe(ctx); o.State != pgrepl.StateUp || o.Upstream != "" {
		t.Errorf("after Detach, the server is %s with the upstream %q", o.State, o.Upstream)
	}
}

// "rm -r DATADIR.*" also deletes the marks, and the server would never start again.
func TestMissingMarksAreReported(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	dir := a.Instance.DataDir
	for _, mark := range []string{dir + ".starts", dir + ".complete"} {
		a.wantProblem(t, "")
		must(t, os.Rename(mark, mark+".moved"))
		a.wantProblem(t, mark+" is missing")
		must(t, os.Rename(mark+".moved", mark))
	}
	a.Stop(t)
	must(t, os.Remove(dir+".complete"))
	a.wantProblem(t, dir+".complete is missing")

	rebuild := flock.New(dir + ".lock")
	must(t, rebuild.Lock())
	a.wantProblem(t, "")
	must(t, rebuild.Close())
	must(t, os.WriteFile(dir+".rewinding", nil, 0o644))
	a.wantProblem(t, "")
}

// understudy's files cannot clear promote_trigger_file, because PostgreSQL 16 refuses that name.
func TestPromoteTriggerFileIsReported(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.wantProblem(t, "")
	file := filepath.Join(filepath.Dir(a.ConfigFile), "conf.d", "early.conf")
	const line = "promote_trigger_file = 'promote-me'\n"
	must(t, os.WriteFile(file, []byte(line), 0o644))
	a.wantProblem(t, "line 1 of "+file+" sets promote_trigger_file")
}

// check-runner's user needs the socket. A narrower mode takes effect only at the next start, so the
// report must come before that.
func TestNarrowSocketIsReported(t *testing.T) {
	t.Parallel()
	const want = "unix_socket_permissions is 0700"
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	preflight := func(wanted bool) {
		t.Helper()
		if got := fmt.Sprint(a.Setup.Preflight(ctxOf(t))); strings.Contains(got, want) != wanted {
			t.Errorf("Preflight: %s", got)
		}
	}
	preflight(false)
	a.Parameters = map[string]string{"unix_socket_permissions": "0700"}
	preflight(true)
	a.Parameters = nil
	activate(t, a)
	a.sql(t, "alter system set unix_socket_permissions = '0700'")
	a.wantProblem(t, want)
	preflight(true)
	a.sql(t, "alter system set unix_socket_permissions = '0666'")
	a.wantProblem(t, "")
}

// After chmod -R or chown, replication continues. Only the next failover or start would fail.
func TestWrongPermissionsAreReported(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	for _, c := range []struct {
		path        string
		wrong, mode os.FileMode
		want        string
	}{
		{"conf.d", 0o555, 0o755, "cannot write to "},
		{"understudy", 0o550, 0o750, "cannot write to "},
		{"understudy/postgres.pem", 0o644, 0o600, "chmod 0600 "},
		{"understudy/postgres.pem", 0, 0o600, "cannot read "},
		{"understudy/ca.crt", 0, 0o600, "cannot read "},
	} {
		path := filepath.Join(filepath.Dir(a.ConfigFile), c.path)
		must(t, os.Chmod(path, c.wrong))
		a.wantProblem(t, c.want+path)
		must(t, os.Chmod(path, c.mode))
	}
	a.wantProblem(t, "")
	must(t, os.Remove(filepath.Join(filepath.Dir(a.ConfigFile), "understudy/postgres.pem")))
	a.wantProblem(t, "certs rotate node-a")
	must(t, a.Access.InstallCertificates(ctxOf(t), a.ca.PEM(), a.ca.Issue(t, a.name, a.Instance.Address, "postgres")))
	a.wantProblem(t, "")
}

// An earlier copy of the database never starts. The alarm and the elections must say why.
func TestOutdatedDirectoryIsReported(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.Stop(t)
	a.wantProblem(t, "")
	must(t, os.WriteFile(a.Instance.DataDir+".starts", []byte("0\n"), 0o600))
	const want = "the data directory is outdated"
	a.wantProblem(t, want)
	a.wantProblem(t, "it may still be the right one") // the count does not tell which disk has more commits
	if _, err := a.Replication.Detach(ctxOf(t)); !errors.Is(err, pgrepl.ErrNotRunning) || !strings.Contains(err.Error(), want) {
		t.Errorf("Detach: %v; want %q", err, want)
	}
}

// A command that the host lacks would end every promotion with a crash. A clone copies it from the
// source's postgresql.auto.conf.
func TestRecoveryEndCommandHasNoEffect(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.surround(t, "recovery_end_command = '/missing/first'\n", "")
	a.sql(t, "alter system set recovery_end_command = '/missing/second'")
	a.Stop(t)
	a.boot(t)
	_, err := a.Replication.Detach(ctx)
	must(t, err)
	_, err = a.Replication.Promote(ctx)
	must(t, err)
}
