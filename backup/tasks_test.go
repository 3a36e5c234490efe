package backup

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The operator may ask for a backup because the last full one is damaged.
func TestRequestedBackupIsFull(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.1"), t.Context()
	go n.serveWAL(ctx)
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	n.repo.saveDatabase(t)
	n.task.claim = backups.Run{Requests: 1}
	_, err := n.backUpDatabase(ctx, n.repo, n.repo.mustList(t), n.task)
	must(t, err)
	if all := n.repo.mustList(t).Database.Backups; len(all) != 2 || !all[1].Full {
		t.Errorf("the backups are %+v, want two full ones", all)
	}
}

// A backup of the changes would depend on the damaged one.
func TestBackupAfterFailedVerifyIsFull(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.5"), t.Context()
	go n.serveWAL(ctx)
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	n.repo.saveDatabase(t)
	must(t, os.Truncate(n.repo.Database.Path+"/backup/understudy/latest/bundle/1", 100))
	if _, err := n.repo.Verify(ctx, n.reg); err == nil {
		t.Fatal("the damage is not found")
	}
	n.update(t, func(*backups.State) {})
	_, err := n.backUpDatabase(ctx, n.repo, n.repo.mustList(t), n.task)
	must(t, err)
	if all := n.repo.mustList(t).Database.Backups; len(all) != 2 || !all[1].Full {
		t.Errorf("the backups are %+v, want two full ones", all)
	}
}

// A backup is useless without its WAL, so it must not replace the last usable one before that is
// archived.
func TestOldBackupsExpireOnlyWhenTheNewOneIsUsable(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.19"), t.Context()
	go n.serveWAL(ctx)
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	// pgBackRest dates a backup by the database's clock.
	n.execute(t, "alter function pg_catalog.clock_timestamp rename to real_time")
	n.execute(t, "create function pg_catalog.clock_timestamp() returns timestamptz return real_time() - interval '20 days'")
	n.repo.saveDatabase(t)
	usable := n.repo.mustList(t).Database.Backups[0].ID
	must(t, n.repo.Database.Backup(ctx, true, "a", nil, func(string) {})) // and the node dies
	if all := n.repo.mustList(t).Database.Backups; all[0].ID != usable {
		t.Fatalf("the backups are %+v, want %s among them", all, usable)
	}

	n.execute(t, "create or replace function pg_catalog.clock_timestamp() returns timestamptz return real_time()")
	_, err := n.backUpDatabase(ctx, n.repo, n.repo.mustList(t), n.task)
	must(t, err)
	if all := n.repo.mustList(t).Database.Backups; len(all) != 2 || all[0].ID == usable {
		t.Errorf("the backups are %+v, want two later ones than %s", all, usable)
	}
}

// pgBackRest writes the names of the databases into a backup's manifest as they are. With a line
// break in one, it reports success, but can never read that backup. A restore would choose it.
func TestADatabaseNameCannotSpoilABackupUnnoticed(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.62"), t.Context()
	go n.serveWAL(ctx)
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	n.execute(t, "create database \"status: error (other) \x01\"") // it does no harm
	_, err := n.backUpDatabase(ctx, n.repo, n.repo.mustList(t), n.task)
	must(t, err)
	usable := n.repo.mustList(t).Database.Backups[0].ID

	n.execute(t, "create database \"a=1\nb\"")
	if _, err = n.backUpDatabase(ctx, n.repo, n.repo.mustList(t), n.task); !strings.Contains(errorText(err), "line break") {
		t.Errorf("got %v, want an error that names the cause", err)
	}
	if all := n.repo.mustList(t).Database.Backups; len(all) != 1 || all[0].ID != usable {
		t.Errorf("the backups are %+v, want only %s", all, usable)
	}
}

// A file server that fails for a moment must not cost a backup that took hours.
func TestOneFailedReadDeletesNoBackup(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.63"), t.Context()
	go n.serveWAL(ctx)
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	n.repo.saveDatabase(t)
	id := n.repo.mustList(t).Database.Backups[0].ID
	manifest := n.repo.Database.Path + "/backup/understudy/" + id + "/backup.manifest"
	chmod := func(mode os.FileMode) error {
		return errors.Join(os.Chmod(manifest, mode), os.Chmod(manifest+".copy", mode))
	}
	must(t, chmod(0))
	if err := n.repo.Database.CheckManifest(ctx, id); err == nil {
		t.Fatal("an unreadable manifest is not noticed")
	}
	back := make(chan error)
	time.AfterFunc(time.Second, func() { back <- chmod(0o640) })
	must(t, errors.Join(n.repo.deleteIfUnreadable(ctx, id), <-back))
}

// pgBackRest only warns of a damaged page. The last backup with a good copy of it would expire, and
// a restore would copy the damage to every node.
func TestDamagedPagesAreReportedAndKeepOldBackups(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.31", pgtest.DataChecksums), t.Context()
	go n.serveWAL(ctx)
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	n.execute(t, "select pg_create_physical_replication_slot('keep', true)")
	n.execute(t, "create table t as select 'row' x")
	n.execute(t, "alter function pg_catalog.clock_timestamp rename to real_time")
	n.execute(t, "create function pg_catalog.clock_timestamp() returns timestamptz return real_time() - interval '20 days'")
	n.repo.saveDatabase(t)
	good := n.repo.mustList(t).Database.Backups[0].ID

	var table string
	must(t, n.conn.QueryRow(ctx, "select pg_relation_filepath('t')").Scan(&table))
	file, err := os.OpenFile(filepath.Join(n.db.DataDir, table), os.O_WRONLY, 0)
	must(t, err)
	_, err = file.WriteAt([]byte("damage"), 4000)
	must(t, errors.Join(err, file.Close()))
	n.repo.saveDatabase(t) // this one alone would cover keep_days
	n.execute(t, "create or replace function pg_catalog.clock_timestamp() returns timestamptz return real_time()")

	backUp := func(requests int) (damagedOn, oldest string) {
		n.task.claim = backups.Run{Requests: requests}
		_, err := n.backUpDatabase(ctx, n.repo, n.repo.mustList(t), n.task)
		must(t, err)
		state, err := n.reg.Backups.Get(ctx)
		must(t, err)
		return state.Report(true, time.Now()).DamagedOn, n.repo.mustList(t).Database.Backups[0].ID
	}
	for _, kind := range []string{"full", "changes"} {
		if damagedOn, oldest := backUp(0); damagedOn != "a" || oldest != good {
			t.Fatalf("%s: damage is reported on %q; the oldest backup is %s, want %s", kind, damagedOn, oldest, good)
		}
	}
	n.archiveAll(t)
	if rows, err := n.restoreRows(t, time.Now()); rows != "row" || err != nil {
		t.Errorf("a restore has the rows %q: %v", rows, err)
	}
	n.execute(t, "drop table t")
	if damagedOn, oldest := backUp(1); damagedOn != "" || oldest == good {
		t.Errorf("after the repair, damage is reported on %q, and the oldest backup is %s", damagedOn, oldest)
	}
}

// A restore has gone back to a lower LSN, and the archiver cannot reach the repository.
func TestSwitchIgnoresFormerTimeline(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.5.2")
	n.update(t, func(s *backups.State) {
		s.Archive = backups.Archive{End: wal.Position{Timeline: 1, LSN: 1 << 40}, Epoch: 2}
	})
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	if n.switchWAL(ctx, n.task) == nil {
		t.Error("the task succeeds, although the archive has nothing of timeline 2")
	}
}

// Each switch uses up a segment of the WAL that the slot can keep.
func TestNoSwitchWhileArchivingFails(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.3"), t.Context()
	segment := func() (name string) {
		must(t, n.conn.QueryRow(ctx, "select pg_walfile_name(pg_current_wal_insert_lsn())").Scan(&name))
		return name
	}
	before := segment()
	n.update(t, func(s *backups.State) { s.Archive.Problem = "no space" })
	if err := n.switchWAL(ctx, n.task); errorText(err) != "no space" || segment() != before {
		t.Fatalf("the task ends with %v in segment %s, and began in %s", err, segment(), before)
	}

	done := make(chan error, 1)
	go func() { done <- n.switchWAL(ctx, n.task) }()
	for ; len(done) == 0; time.Sleep(100 * time.Millisecond) {
		n.update(t, func(*backups.State) {})
		must(t, n.step(ctx))
	}
	if must(t, <-done); segment() == before {
		t.Error("the repository is back, and the task succeeds without a switch")
	}
}

// The folder may be an empty mount point, or the node may still fetch it.
func TestActiveNodeBacksUpOnlyCompleteFolders(t *testing.T) {
	t.Parallel()
	r := &runner{self: "a", host: &node.Host{Layout: config.Paths(t.TempDir())}}
	check := func(state, want string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		if got := errorText(r.waitForFiles(ctx, r.host, cluster.Node{Name: "a"})); !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("%s: got %q, want %q", state, got, want)
		}
	}
	report := func(complete cluster.Tri, problem string) error {
		return statefile.Write(r.host.Layout.Files(), cluster.FilesReport{Complete: complete, Problem: problem, PID: os.Getpid(), At: time.Now()})
	}
	check("no folders", "")
	r.host.Config.Files = []config.Folder{{Path: "/data"}}
	check("no report", "start understudy-file-sync")
	must(t, os.MkdirAll(r.host.Layout.Run, 0o755))
	must(t, report(cluster.No, "the marker is missing"))
	check("not mounted", "the marker is missing")
	must(t, report(cluster.No, ""))
	check("fetching", "still scans or fetches")

	done := make(chan error)
	time.AfterFunc(200*time.Millisecond, func() { done <- report(cluster.Yes, "") })
	must(t, errors.Join(r.waitForFiles(t.Context(), r.host, cluster.Node{Name: "a"}), <-done))
}

// pgBackRest waits for ever to open the repository, as on a mount whose server is gone.
func TestHangingTaskFailsAndRunsAgain(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.5.4")
	file := n.repo.Database.Path + "/backup/understudy/backup.info"
	must(t, errors.Join(os.Remove(file), syscall.Mkfifo(file, 0o644)))
	n.stalledAfter = func(backups.Task) time.Duration { return 2 * time.Second }
	n.journal, n.host.Log = func(string, cluster.Epoch, string, any) {}, slog.New(slog.DiscardHandler)
	n.update(t, func(s *backups.State) { s.Claim(backups.Files, "a", n.task.view, time.Now()) })

	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	n.runTask(ctx, backups.Files, n.task.view, n.seen.Load().state.Runs[backups.Files])
	state, err := n.reg.Backups.Get(t.Context())
	must(t, err)
	if alarm := state.Report(true, time.Now()).Problem; !strings.Contains(alarm, "no progress for 2s") {
		t.Errorf("the alarm is %q", alarm)
	}
	if !state.IsDue(backups.Files, nil, time.Now().Add(time.Minute)) {
		t.Error("no later backup is due")
	}
}

func TestOwnersSettingsDoNotReachPgBackRest(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.5.7")
	n.execute(t, "create role app; alter database postgres set role = app")
	n.repo.saveDatabase(t)
}

// A restore would otherwise remove the files that have come back since, and not list them.
func TestBackupRecordsThatOnlyOtherNodesHaveSomeFiles(t *testing.T) {
	t.Parallel()
	r := &runner{self: "a", host: &node.Host{Layout: config.Paths(t.TempDir())}}
	must(t, os.MkdirAll(r.host.Layout.Run, 0o755))
	for state, report := range map[string]cluster.FilesReport{
		"complete":     {},
		"failover":     {Unmerged: []string{"b"}},
		"held removal": {Held: []cluster.FilePath{"/data"}},
		"old copy":     {OldCopy: "the folder /data is an old copy"},
	} {
		must(t, statefile.Write(r.host.Layout.Files(), report))
		if got := r.isUnmerged(t.Context(), r.host, cluster.Node{Name: "a"}); got != (state != "complete") {
			t.Errorf("%s: got %t", state, got)
		}
	}
}
