package restore

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// newStandby returns the host b in a cluster whose active node is a. No daemon runs.
func newStandby(t *testing.T, address string) *Host {
	ctx, h := t.Context(), newHost(t)
	reg := registrytest.Start(t, address).Client()
	h.Registry, h.Record.Info = reg, cluster.Info{ID: "c1", Schema: cluster.Schema}
	must(t, reg.Store.CreateCluster(ctx, h.Record.Info))
	must(t, reg.Store.AddNode(ctx, cluster.Node{Name: "a", Address: address, Kind: cluster.Manager}))
	view, err := h.view(ctx)
	must(t, err)
	_, err = reg.Store.SetElected(ctx, view, cluster.Assignment{Node: "a", Epoch: 1})
	must(t, err)
	_, err = reg.Lock.Acquire(ctx, cluster.Leader{Node: "a", Epoch: 1, Ready: true, Timeline: 1}, time.Hour, nil)
	must(t, err)
	return h
}

// reportFiles writes the report of file-sync on a host.
func reportFiles(t *testing.T, h *Host, r cluster.FilesReport) {
	r.At, r.PID = time.Now(), os.Getpid()
	must(t, os.MkdirAll(h.Layout.Run, 0o755))
	must(t, statefile.Write(h.Layout.Files(), r))
}

// A witness that was taken over can name any timeline in Consul.
func TestRestoreRefusesAForgedTimeline(t *testing.T) {
	ctx, h := t.Context(), newStandby(t, "127.71.14.41")
	view, err := h.view(ctx)
	must(t, err)
	_, err = h.Registry.Store.SetElected(ctx, view, cluster.Assignment{Node: "a", Epoch: 2, MaxTimeline: 4_000_000_000})
	must(t, err)
	j := &job{Host: h, open: func(context.Context) (source, error) { return &past{Host: h}, nil }}
	if err := j.prepareDatabase(ctx); err == nil || !strings.Contains(err.Error(), "somebody may have changed") {
		t.Errorf("the restore continues on timeline %d, and ends with %v", j.Timeline, err)
	}
}

func TestStandbyRefusesSnapshot(t *testing.T) {
	t.Parallel()
	h := newStandby(t, "127.71.14.1")
	_, err := h.CreateSnapshot(t.Context(), filepath.Join(t.TempDir(), "snapshot.zip"))
	if err == nil || !strings.Contains(err.Error(), "run the command on a,") {
		t.Errorf("got %v, want a refusal that names the active node", err)
	}
}

// Such a snapshot would copy itself until the disk is full.
func TestNoSnapshotIntoASyncedFolder(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	folder, link := filepath.Join(h.Layout.Root, "data"), filepath.Join(t.TempDir(), "link")
	h.Config.Files = []config.Folder{{Path: folder}}
	must(t, errors.Join(os.Mkdir(folder, 0o755), os.Symlink(folder, link)))
	for _, dir := range []string{folder, link} {
		_, err := h.CreateSnapshot(t.Context(), filepath.Join(dir, "snapshot.zip"))
		if err == nil || !strings.Contains(err.Error(), "would contain itself") {
			t.Errorf("in %s: got %v, want a refusal", dir, err)
		}
	}
}

// Without file-sync, nobody knows whether the folder is mounted and complete.
func TestSnapshotNeedsFileSync(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.Config.Files = []config.Folder{{Path: "/data"}}
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	must(t, h.addFiles(ctx, &snapshotWriter{})) // a host without a cluster has no file-sync
	h.Registry = &registry.Client{}
	if err := h.addFiles(ctx, &snapshotWriter{}); err == nil || !strings.Contains(err.Error(), "start understudy-file-sync on b") {
		t.Errorf("got %v, want a refusal", err)
	}
}

// The repository hangs on c, whose task keeps its heartbeat.
func TestRestoreGivesUpOnHangingTask(t *testing.T) {
	t.Parallel()
	h := newStandby(t, "127.71.14.2")
	_, err := h.Registry.Backups.Update(t.Context(), func(s *backups.State) {
		s.Since = time.Now()
		s.Change(backups.Files, func(run *backups.Run) { run.Node, run.Seen = "c", time.Now().Add(time.Hour) })
	})
	must(t, err)
	err = h.runTask(t.Context(), backups.Files, time.Second)
	if err == nil || !strings.Contains(err.Error(), "has not ended within 1s") {
		t.Errorf("got %v, want a timeout", err)
	}
}

// The present state cannot be backed up. The restore says so, and its undo refuses to lose commits.
func TestUndoWithoutTheLastCommits(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newStandby(t, "127.71.14.3")
	must(t, (&job{Host: h}).backUpPresent(ctx)) // backups are off
	if said := h.Show.(*notes).text; !strings.Contains(said, "cannot undo this one") || !strings.Contains(said, "DATADIR.old-TIME") {
		t.Errorf("the restore says %q", said)
	}

	now := time.Now()
	state, err := h.Registry.Backups.Update(ctx, func(s *backups.State) {
		s.Archive.End.Timeline = 1
		s.Change(backups.WAL, func(run *backups.Run) { run.Succeeded = now })
	})
	must(t, err)
	from := &past{Host: h, point: backup.Point{At: now.Add(-time.Hour), Branch: backups.Branch{Timeline: 1}}}
	got := pgrepl.Recovered{LastCommit: now.Add(-2 * time.Hour)}
	must(t, from.checkArchived(ctx, state, got)) // the database was idle
	must(t, h.update(ctx, 1000, func(*cluster.Restore) (*cluster.Restore, error) { return nil, nil }))
	if err := from.checkArchived(ctx, state, got); err == nil || !strings.Contains(err.Error(), "a restore has replaced that database") {
		t.Errorf("got %v, want a refusal", err)
	}
}

// file-sync hashes the restored files before it answers.
func TestFileSyncMayTakeLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errNotActive, began := errors.New("b is not the active node"), time.Now()
		must(t, askFileSync(t.Context(), func(ctx context.Context) error {
			if time.Since(began) < stopTimeout/2 {
				return errNotActive
			}
			return wait.Sleep(ctx, time.Hour)
		}))

		began = time.Now()
		err := askFileSync(t.Context(), func(context.Context) error { return errNotActive })
		if took := time.Since(began); !errors.Is(err, errNotActive) || took != stopTimeout {
			t.Errorf("got %v after %s, want a refusal after %s", err, took, stopTimeout)
		}
	})
}

// Without this check, a restore would fail only when it can no longer be canceled.
func TestRestoreNeedsItsFolders(t *testing.T) {
	t.Parallel()
	j := &job{Host: newStandby(t, "127.71.14.4")}
	j.Peers = api.NewClient(nil)
	folder := j.Layout.Root + "/data"
	j.Config.Files = []config.Folder{{Path: folder}}
	check := func(want string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := j.checkCluster(ctx); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	id, err := folders.ID(j.Layout.Root, folder)
	must(t, err)
	marker := filepath.Join(folder, folders.Marker(id))

	reportFiles(t, j.Host, cluster.FilesReport{Complete: cluster.Yes})
	check("cp -nT /dev/null " + marker)
	must(t, errors.Join(os.MkdirAll(filepath.Dir(marker), 0o755), os.WriteFile(marker, nil, 0o644), os.Remove(j.Layout.Files())))
	check("start understudy-file-sync on b")
	reportFiles(t, j.Host, cluster.FilesReport{Broken: true, Problem: "read-only file system"})
	check("read-only file system")
	reportFiles(t, j.Host, cluster.FilesReport{Unreadable: true, Problem: "256 levels deep"})
	check("256 levels deep")
	reportFiles(t, j.Host, cluster.FilesReport{Complete: cluster.No, Problem: "one file fails"}) // the restore may mend that
	check("")
}

// The time is that of the restore's own backup, even if a wrong clock has dated another one later.
func TestRestoreKnowsTheTimeOfItsUndo(t *testing.T) {
	t.Parallel()
	ctx, j := t.Context(), &job{Host: newStandby(t, "127.71.14.5")}
	j.Config.Backup = &config.Backup{Repository: pgtest.Dir(t), KeyFile: filepath.Join(j.Layout.Root, "key")}
	must(t, os.WriteFile(j.Config.Backup.KeyFile, []byte("correct horse battery staple"), 0o600))
	must(t, os.Chmod(j.Config.Backup.Repository, 0o777)) // restic runs as PostgreSQL's user
	repo, err := backup.Open(j.Host.Host)
	must(t, err)
	must(t, repo.Files.Init(ctx))
	at := time.Now().Truncate(time.Second)
	for _, offset := range []time.Duration{-time.Hour, 0, time.Hour} {
		must(t, repo.Files.Backup(ctx, backups.FileBackup{Cluster: "c1", Node: "a", At: at.Add(offset)}, j.Layout.Root, []string{"key"}, func(string) {}))
	}
	_, err = j.Registry.Backups.Update(ctx, func(s *backups.State) {
		s.Since = at
		for _, task := range backups.Tasks() { // each request is answered at once
			s.Change(task, func(run *backups.Run) { run.Answered, run.Succeeded = 1, at.Add(-time.Second) })
		}
	})
	must(t, err)
	must(t, j.backUpPresent(ctx))
	if got := j.kept().UndoAt; !got.Equal(at) {
		t.Errorf("got %s, want %s; the restore says %q", got, at, j.Show.(*notes).text)
	}
}

// Another manager may have repeated the restore long ago. One more would lose the writes since.
func TestAReplacedRestoreSaysWhatAnotherWouldCost(t *testing.T) {
	t.Parallel()
	j := &job{Host: newStandby(t, "127.71.14.19")}
	j.Done = []string{stepStop}
	err := j.checkCluster(t.Context())
	if err == nil || !strings.Contains(err.Error(), "nothing to continue") || strings.Contains(err.Error(), "begin again") {
		t.Errorf("got %v", err)
	}
}

// The node has the restored database then, but may still have the former files.
func TestNoSnapshotInsideARestore(t *testing.T) {
	t.Parallel()
	h := newStandby(t, "127.71.14.9")
	h.Record.Node.Name = "a"
	must(t, h.update(t.Context(), 0, func(*cluster.Restore) (*cluster.Restore, error) {
		return &cluster.Restore{Node: "a", Step: cluster.RestoreFiles}, nil
	}))
	_, err := h.CreateSnapshot(t.Context(), filepath.Join(t.TempDir(), "snapshot.zip"))
	if err == nil || !strings.Contains(err.Error(), "a is restoring") {
		t.Errorf("got %v, want a refusal that names the restore", err)
	}
}

// The database reaches a standby long before many files do, and that standby can then be elected.
func TestRestoreWaitsUntilASuccessorHasTheFiles(t *testing.T) {
	j := &job{Host: newHost(t)}
	for _, c := range []struct {
		active   string
		complete cluster.Tri
		waits    bool
	}{{"a", cluster.No, true}, {"a", cluster.Yes, false}, {j.self(), cluster.No, false}} {
		r := cluster.Report{Node: c.active, State: cluster.Active, Open: true}
		r.Files.Complete = c.complete
		if lag := j.describeLag(r, time.Now()); (lag != "") != c.waits {
			t.Errorf("%+v: got %q", c, lag)
		}
	}
}

// A standby calls itself complete until it has heard of the restored files, and has reported again.
func TestRestoreWaitsForFilesThatAStandbyDoesNotKnowYet(t *testing.T) {
	j := &job{Host: newHost(t)}
	j.Config.Files = []config.Folder{{Path: "/data"}}
	standby := cluster.Report{Node: "a", State: cluster.Standby, Streaming: true}
	standby.Files.Complete = cluster.Yes

	type peers = map[string]cluster.FilesLag
	reportFiles(t, j.Host, cluster.FilesReport{Peers: peers{"a": {}}})
	replaced := time.Now()
	if j.describeLag(standby, replaced) == "" {
		t.Error("the restore trusts reports from before it has replaced the files")
	}
	for name, c := range map[string]struct {
		member string
		ignore []string // of that member
		peers  peers
		waits  bool
	}{
		"it lacks a file":                {"a", nil, peers{"a": {Changes: 1}}, true},
		"it has all files":               {"a", nil, peers{"a": {}, "offline": {Changes: 1}}, false},
		"it ignores the file":            {"a", []string{"*.log"}, peers{"a": {Changes: 1}}, false},
		"a large file keeps growing":     {"a", nil, peers{"a": {Changes: 1, Unhashed: 1}}, false},
		"it also lacks another file":     {"a", nil, peers{"a": {Changes: 2, Unhashed: 1}}, true},
		"file-sync has just restarted":   {"a", nil, nil, true},
		"it is this node, now a standby": {j.self(), nil, peers{"a": {}}, false},
	} {
		standby.Node, standby.Files.Folders = c.member, map[string][]string{"/data": c.ignore}
		reportFiles(t, j.Host, cluster.FilesReport{Folders: map[string][]string{"/data": nil}, Peers: c.peers})
		if lag := j.describeLag(standby, replaced); (lag != "") != c.waits {
			t.Errorf("%s: got %q", name, lag)
		}
	}
}

// An operator goes back after a failed upgrade of the application, and maintenance is still on.
func TestRestoreSaysThatMaintenanceKeepsUnitsStopped(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newStandby(t, "127.71.14.44")
	h.AddEvent = func(context.Context, string) error { return nil }
	for _, m := range []*cluster.Maintenance{nil, {By: "b"}} {
		must(t, h.Registry.Store.UpdateMaintenance(ctx, func(*cluster.Maintenance) *cluster.Maintenance { return m }))
		must(t, (&job{Host: h}).finish(ctx))
		if said := h.Show.(*notes).text; strings.Contains(said, "maintenance off") != (m != nil) {
			t.Errorf("%s, and the restore says %q", m, said)
		}
	}
}
