package pgrepl_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Both limits of the WAL must hold two segments, whose size only pg_control has.
func TestTrialKnowsTheSegmentSize(t *testing.T) {
	t.Parallel()
	n, ctx := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11"), ctxOf(t)
	try := func(name, value string, valid bool) {
		t.Helper()
		err := n.Settings.CheckShared(ctx, cluster.PostgresSettings{name: value})
		if valid && err != nil || !valid && (err == nil || !strings.Contains(err.Error(), "at least twice")) {
			t.Errorf("%s=%s: %v", name, value, err)
		}
	}
	try("max_wal_size", "16", false)
	try("min_wal_size", "4", false)
	try("max_wal_size", "32MB", true)
	try("dynamic_shared_memory_type", "mmap", true)

	owner, err := command.As(n.Instance.SystemUser)
	must(t, err)
	_, err = owner.Run(ctx, command.Op{Label: "enlarge the segments",
		Argv: []string{filepath.Join(pgtest.BinDir, "pg_resetwal"), "--wal-segsize=64", n.Instance.DataDir}})
	must(t, err)
	try("max_wal_size", "100MB", false)
	try("work_mem", "8MB", true) // although the default of min_wal_size is too low now
}

// The running server may hold memory that the host does not have twice, such as its huge pages.
func TestTrialAllocatesOnlyForARestart(t *testing.T) {
	t.Parallel()
	n, ctx := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11"), ctxOf(t)
	n.prepare(t)
	shared := cluster.PostgresSettings{"huge_pages": "on", "shared_buffers": "7TB", "wal_buffers": "1MB"}
	must(t, os.WriteFile(filepath.Join(filepath.Dir(n.ConfigFile), "conf.d", "understudy.every-node.conf"),
		[]byte("#\nhuge_pages = 'on'\nshared_buffers = '7TB'\nwal_buffers = '1MB'\n"), 0o644))
	for _, c := range []struct{ name, value, want string }{
		{"work_mem", "8MB", ""},
		{"work_mem", "much", "invalid value"},
		{"max_wal_size", "16", "at least twice"},
		{"shared_buffers", "6TB", "could not map"},
		{"autovacuum_freeze_max_age", "300000000", "could not map"},
		{"wal_buffers", "", "could not map"},
	} {
		settings := shared.With(cluster.PostgresSettings{c.name: c.value})
		err := n.Settings.CheckShared(ctx, settings)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s=%s: %v, want %q", c.name, c.value, err, c.want)
		}
	}
	_, err := n.Settings.ApplyShared(ctx, shared.With(cluster.PostgresSettings{"work_mem": "8MB"}))
	must(t, err)
}

// pg_control has more than the cluster's value after ALTER SYSTEM on a primary.
func TestOnlyAChangedLimitCountsAsLowered(t *testing.T) {
	t.Parallel()
	n, ctx := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11"), ctxOf(t)
	before := n.query(t, "show max_connections")
	_, err := n.Settings.ApplyShared(ctx, cluster.PostgresSettings{"max_connections": "11"})
	must(t, err)
	changed := cluster.PostgresSettings{"max_connections": "11", "work_mem": "8MB"}
	must(t, n.Settings.CheckShared(ctx, changed))
	_, err = n.Settings.ApplyShared(ctx, changed)
	must(t, err)
	const next = "select setting from pg_file_settings where name = 'max_connections' order by seqno desc limit 1"
	if got := n.query(t, next); got != before {
		t.Errorf("the next start has max_connections = %s, want %s", got, before)
	}
	err = n.Settings.CheckShared(ctx, cluster.PostgresSettings{"max_connections": "10"})
	if err == nil || !strings.Contains(err.Error(), "cannot be lowered") {
		t.Errorf("a lower value: %v", err)
	}
}

// Such a file blocks every rewind and clone from this node.
func TestReportNamesUnreadableFile(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	for _, name := range []string{"postgresql.auto.conf.bak", "global/pg_control.bak"} {
		file := filepath.Join(a.Instance.DataDir, name)
		must(t, os.WriteFile(file, nil, 0))
		a.wantProblem(t, file)
		must(t, os.Chmod(file, 0o644)) // the owner does not matter
		a.wantProblem(t, "")
	}
	dir := filepath.Join(a.Instance.DataDir, "saved")
	must(t, os.Mkdir(dir, 0o444))
	a.wantProblem(t, dir)
	must(t, os.Remove(dir))
	database := filepath.Join(a.Instance.DataDir, "base/1")
	must(t, os.Chmod(database, 0))
	a.wantProblem(t, `cannot read "`+database)
	must(t, os.Chmod(database, 0o700))
	must(t, os.Symlink("missing", dir))
	a.wantProblem(t, "")
}

// pg_basebackup skips such a link, and succeeds.
func TestLinkedDatabaseIsReported(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	base, elsewhere := a.DataDir+"/base", a.DataDir+".disk"
	must(t, os.RemoveAll(base+"/pgsql_tmp"))
	must(t, os.Symlink(elsewhere, base+"/pgsql_tmp")) // no copy needs it
	a.wantProblem(t, "")
	for _, dir := range []string{base + "/1", base} {
		must(t, os.Rename(dir, elsewhere))
		must(t, os.Symlink(elsewhere, dir))
		must(t, exec.Command("chown", "-h", "--reference", elsewhere, dir).Run())
		want := `"` + dir + `" is a symbolic link to "` + elsewhere
		a.wantProblem(t, want)
		if got := fmt.Sprint(a.Setup.Preflight(ctxOf(t))); !strings.Contains(got, want) {
			t.Errorf("preflight: %s, want %q", got, want)
		}
		if dir != base { // the other disk is not mounted
			must(t, os.Rename(elsewhere, elsewhere+".away"))
			a.wantProblem(t, want)
			must(t, os.Rename(elsewhere+".away", elsewhere))
		}
		must(t, os.Remove(dir))
		if dir != base { // what a clone gets
			a.wantProblem(t, "lacks the files of database template1")
		}
		must(t, os.Rename(elsewhere, dir))
		a.wantProblem(t, "")
	}
}

// A witness can write the cluster's settings, and read the report. Two sets of them can give the
// same file, if a name holds a whole line.
func TestForgedNameRevealsNoSetting(t *testing.T) {
	t.Parallel()
	n, ctx := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11"), ctxOf(t)
	must(t, os.WriteFile(filepath.Join(filepath.Dir(n.ConfigFile), "conf.d", "operator.conf"),
		[]byte("archive_cleanup_command = 'PASSWORD=secret clean'\n"), 0o644))
	const zone = "a archive_cleanup_command b0" // valid by the rules of POSIX
	_, err := n.Settings.ApplyShared(ctx, cluster.PostgresSettings{"log_timezone": zone, "work_mem": "8MB"})
	must(t, err)
	report, err := n.Settings.ApplyShared(ctx, cluster.PostgresSettings{"log_timezone = '" + zone + "'\nwork_mem": "8MB"})
	if err == nil || len(report.Values) > 0 {
		t.Errorf("the report has %v, and the error is %v", report.Values, err)
	}
}
