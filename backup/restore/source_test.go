package restore

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Between two backups, one file was created before the restored time and one was written after it.
func TestRestoreListsTheFilesInDoubt(t *testing.T) {
	t.Parallel()
	ctx, h, dir := t.Context(), newHost(t), t.TempDir()
	folder := filepath.Join(h.Layout.Root, "data")
	h.Config.Files = []config.Folder{{Path: folder}}
	repo := newFileRepository(t)
	save := func(at time.Time) {
		must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: at}, h.Layout.Root, []string{"data"}, func(string) {}))
	}
	must(t, os.Mkdir(folder, 0o755))
	save(time.Now().Add(-time.Minute))
	must(t, os.WriteFile(folder+"/certain", nil, 0o644))
	at := time.Now()
	time.Sleep(20 * time.Millisecond) // the kernel's clock for files is coarse
	must(t, os.WriteFile(folder+"/later\n", nil, 0o644))
	save(at.Add(time.Minute))
	all, err := repo.List(ctx)
	must(t, err)

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: at, Before: all[0], After: all[1]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	got := Extracted{Files: dir + "/files"}
	must(t, from.extractFiles(ctx, Extract{Dir: dir}, &got))
	if !exists(got.Files+"/data/certain") || !exists(got.Files+"/data/later\n") {
		t.Error("a file is missing")
	}
	if list, err := os.ReadFile(got.InDoubt); string(list) != `"/data/later\n"`+"\n" {
		t.Errorf("in doubt are %q (%v)", list, err)
	}
}

// restic saves a device, but may not create one.
func TestRestoreSkipsADevice(t *testing.T) {
	if !isRoot(t) {
		return
	}
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	folder := filepath.Join(h.Layout.Root, "data")
	h.Config.Files = []config.Folder{{Path: folder}}
	user, err := command.As(pgtest.User(t))
	must(t, err)
	repo := &restic.Repository{User: user, Location: pgtest.Dir(t), Key: "key", CacheDir: pgtest.Dir(t)}
	must(t, errors.Join(user.Own(repo.Location), user.Own(repo.CacheDir)))
	must(t, errors.Join(os.MkdirAll(folder+"/dev", 0o755), syscall.Mknod(folder+"/dev/urandom", syscall.S_IFCHR|0o644, 1<<8|9), repo.Init(ctx)))
	for _, name := range []string{"a", "b", "c", "d"} {
		must(t, os.WriteFile(filepath.Join(folder, name), []byte(name), 0o644))
	}
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, h.Layout.Root, []string{"data"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, errors.Join(err, os.RemoveAll(folder), os.Mkdir(folder, 0o755)))

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0], After: all[0]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	got := Extracted{Files: t.TempDir() + "/files"}
	must(t, from.extractFiles(ctx, Extract{Dir: filepath.Dir(got.Files)}, &got))
	if text, err := os.ReadFile(got.Files + "/data/d"); string(text) != "d" {
		t.Errorf("got %q, %v", text, err)
	}
}

// The operator of a new host has created the folder with mkdir.
func TestRestoreGivesTheFolderItsOwnerAndMode(t *testing.T) {
	if !isRoot(t) {
		return
	}
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	folder := filepath.Join(h.Layout.Root, "data")
	h.Config.Files = []config.Folder{{Path: folder}}
	repo := newFileRepository(t)
	must(t, errors.Join(os.Mkdir(folder, 0o750), os.Chown(folder, 54321, 54322)))
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, h.Layout.Root, []string{"data"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, errors.Join(err, os.Remove(folder), os.Mkdir(folder, 0o755)))

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0], After: all[0]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	j := &job{Host: h, open: func(context.Context) (source, error) { return &filesOnly{from: from}, nil }}
	_, err = j.run(ctx, append(j.prepare(), step{stepFiles, j.replaceFiles}))
	var s syscall.Stat_t
	must(t, errors.Join(err, syscall.Stat(folder, &s)))
	if s.Uid != 54321 || s.Gid != 54322 || s.Mode&0o7777 != 0o750 {
		t.Errorf("the folder is %d:%d %o", s.Uid, s.Gid, s.Mode)
	}
}

// The active node has lost power with an upload that it had not sent. The upload arrived after the
// backups, but its row is in the restored database. The host has no cluster any more.
func TestRestoreKeepsAFileThatWasMergedLate(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	folder, at := filepath.Join(h.Layout.Root, "data"), time.Now().Add(-time.Hour)
	h.Config.Files = []config.Folder{{Path: folder}}
	repo := newFileRepository(t)
	must(t, os.Mkdir(folder, 0o755))
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "b", At: at, Unmerged: true}, h.Layout.Root, []string{"data"}, func(string) {}))
	all, err := repo.List(ctx)
	late, later := folder+"/new/merged late", folder+"/new/written later"
	must(t, errors.Join(err, os.Mkdir(folder+"/new", 0o755), os.WriteFile(late, nil, 0o644), os.WriteFile(later, nil, 0o644),
		os.Chtimes(late, time.Time{}, at.Add(-time.Minute))))

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0], After: all[0]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	wanted, err := from.files(ctx)
	must(t, err)
	changes, err := h.changes(wanted, nil, from.spareUntil(), from.saved())
	must(t, errors.Join(err, install(h.Layout.Root, changes, from.work, t.TempDir(), func(string) {})))
	if doubt := from.listedInDoubt(changes); !exists(late) || exists(later) || !slices.Equal(doubt, []cluster.FilePath{"/data/new/merged late"}) {
		t.Errorf("the late file stays: %t; the later one: %t; in doubt: %q", exists(late), exists(later), doubt)
	}
}

// A standby's backup has its own copy of an ignored file, which may be much older.
func TestAFileThatWasIgnoredThenIsInDoubt(t *testing.T) {
	h := newHost(t)
	h.Config.Files = []config.Folder{{Path: filepath.Join(h.Layout.Root, "data")}}
	from := &past{Host: h, point: backup.Point{Before: backups.FileBackup{Ignored: backups.Ignored{"/data": {"*.lock"}}}},
		inDoubt: []cluster.FilePath{"/data/b.lock"}}
	var changes backups.Changes
	for _, name := range []cluster.FilePath{"/data/a.lock", "/data/b.lock", "/data/synced"} {
		changes.Write = append(changes.Write, cluster.FileVersion{File: cluster.File{Path: name}})
	}
	if got := from.listedInDoubt(changes); !slices.Equal(got, []cluster.FilePath{"/data/b.lock", "/data/a.lock"}) {
		t.Errorf("in doubt: %q", got)
	}
}

// filesOnly is a backup without a database.
type filesOnly struct {
	oneFile
	from *past
}

func (s *filesOnly) files(ctx context.Context) ([]cluster.FileVersion, error) {
	return s.from.files(ctx)
}

// A folder and a path under config: were added after the backup.
func TestPlanWarnsOfRootsThatBackupLacks(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.Config.Files = []config.Folder{{Path: h.Layout.Root + "/old"}, {Path: h.Layout.Root + "/new"}}
	h.Config.Etc = []config.EtcPath{{Path: "/etc/app"}}
	dir := func(p cluster.FilePath) cluster.FileVersion {
		return cluster.FileVersion{File: cluster.File{Path: p}, Mode: os.ModeDir}
	}
	from := &past{Host: h, point: backup.Point{Before: backups.FileBackup{ID: "1", Paths: []string{"/old"}}},
		listed: map[cluster.FilePath][]cluster.FileVersion{"1": {dir("/etc"), dir("/old")}}}
	from.warnOfRoots([]cluster.FileVersion{dir("/new"), dir("/old")})
	if said := h.Show.(*notes).text; !strings.Contains(said, "lacks /new,") || !strings.Contains(said, "lacks /etc/app,") || strings.Contains(said, "/old") {
		t.Errorf("the plan says %q", said)
	}
}

// The configuration was edited after the backup, and again after the restored time.
func TestRestoreTakesTheConfigurationOfItsTime(t *testing.T) {
	t.Parallel()
	ctx, h, dir := t.Context(), newHost(t), t.TempDir()
	h.Config.Etc = []config.EtcPath{{Path: "/etc/app"}}
	etc := h.Layout.Root + "/etc/app"
	must(t, os.MkdirAll(etc, 0o755))
	store, err := configsync.Open(h.Layout, "b", h.Config.Etc, 0)
	must(t, err)
	prepared := time.Now().Add(-time.Hour)
	edit := func(text string) {
		must(t, os.WriteFile(etc+"/secret", []byte(text), 0o640))
		must(t, os.RemoveAll(etc+"/link"))
		must(t, os.Symlink(text, etc+"/link"))
		must(t, os.Chtimes(etc+"/secret", prepared, prepared)) // as cp -p does
		_, err := store.Step(ctx, configsync.Round{Active: true, Epoch: 1})
		must(t, err)
	}
	repo := newFileRepository(t)
	edit("old")
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "b", At: time.Now()}, h.Layout.Root, []string{"etc/app"}, func(string) {}))
	edit("right")
	at := time.Now()
	edit("mistake")
	all, err := repo.List(ctx)
	must(t, err)

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: at, Before: all[0]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	got := Extracted{Files: dir + "/files"}
	must(t, from.extractFiles(ctx, Extract{Dir: dir}, &got))
	secret, _ := os.ReadFile(got.Files + "/etc/app/secret")
	link, _ := os.Readlink(got.Files + "/etc/app/link")
	if string(secret) != "right" || link != "right" || got.InDoubt != "" {
		t.Errorf("the file is %q, the link %q, the list of files in doubt %q", secret, link, got.InDoubt)
	}
}

// Revisions leave out temporary files, so their absence says nothing.
func TestRestoreKeepsTemporaryFilesUnderConfig(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.Config.Etc = []config.EtcPath{{Path: "/etc/app"}}
	h.Config.Files = []config.Folder{{Path: h.Layout.Root + "/data"}}
	for _, dir := range []string{"/data", "/etc/app/d.dpkg-old", "/etc/app/new"} {
		must(t, os.MkdirAll(h.Layout.Root+dir, 0o755))
	}
	wanted := []cluster.FileVersion{
		{File: cluster.File{Path: "/data"}, Mode: os.ModeDir}, {File: cluster.File{Path: "/etc/app"}, Mode: os.ModeDir}}
	for _, name := range []string{"/data/a~", "/etc/app/a~", "/etc/app/d.dpkg-old/a", "/etc/app/new/a~"} {
		must(t, os.WriteFile(h.Layout.Root+name, nil, 0o644))
	}
	changes, err := h.changes(wanted, nil, time.Time{}, nil)
	must(t, err)
	var removed []string
	for _, f := range changes.Remove {
		removed = append(removed, string(f.Path))
	}
	if got := strings.Join(removed, " "); got != "/etc/app/new/a~ /etc/app/new /data/a~" {
		t.Errorf("the restore removes %s", got)
	}
}

// The application moves a file while the last backup runs, into a directory that restic has read.
func TestFileThatVanishedDuringTheBackup(t *testing.T) {
	t.Parallel()
	ctx, h, dir := t.Context(), newHost(t), t.TempDir()
	folder := filepath.Join(h.Layout.Root, "data")
	h.Config.Files = []config.Folder{{Path: folder}}
	repo := newFileRepository(t)
	save := func(at time.Time) {
		must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: at}, h.Layout.Root, []string{"data"}, func(string) {}))
	}
	at := time.Now().Add(-time.Minute).Truncate(time.Second)
	must(t, os.MkdirAll(folder+"/quiet", 0o755))
	for _, name := range []string{"/moved", "/quiet/deleted"} {
		must(t, os.WriteFile(folder+name, nil, 0o644))
		must(t, os.Chtimes(folder+name, at.Add(-time.Hour), at.Add(-time.Hour)))
	}
	save(at.Add(-time.Minute))
	must(t, os.Remove(folder+"/quiet/deleted"))
	must(t, os.Chtimes(folder+"/quiet", at.Add(-time.Second), at.Add(-time.Second)))
	must(t, os.Remove(folder+"/moved"))
	save(at)
	all, err := repo.List(ctx)
	must(t, err)

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{},
		point: backup.Point{Contents: backup.Contents{Files: all}, At: at, Before: all[1], After: all[1]}}
	got := Extracted{Files: dir + "/files"}
	must(t, from.extractFiles(ctx, Extract{Dir: dir}, &got))
	if list, _ := os.ReadFile(got.InDoubt); !exists(got.Files+"/data/moved") || exists(got.Files+"/data/quiet/deleted") || string(list) != "/data/moved\n" {
		t.Errorf("in doubt are %q; only the moved file should come back", list)
	}
}

func TestWarningOfATimeInsideARestore(t *testing.T) {
	at := time.Now()
	for _, c := range []struct {
		name            string
		files, restored time.Time
		warns           bool
	}{
		{"no restore", at.Add(-time.Minute), time.Time{}, false},
		{"no backup of files since the restore", at.Add(-time.Minute), at.Add(-time.Second), true},
		{"a backup of files since", at.Add(-time.Second), at.Add(-time.Minute), false},
		{"before the restore", at.Add(-time.Minute), at.Add(time.Second), false},
	} {
		said := &notes{}
		from := &past{Host: &Host{Show: said}, point: backup.Point{At: at, Before: backups.FileBackup{At: c.files}, Restored: c.restored}}
		if from.warnOfRestore(); (said.text != "") != c.warns {
			t.Errorf("%s: the restore says %q", c.name, said.text)
		}
	}
}

// Root restores what other managers offer. Without a node, an ID would go to restic as an argument.
func TestVersionsOfAnotherManagerAreNotTrusted(t *testing.T) {
	version := func(path cluster.FilePath, node string, mode fs.FileMode) cluster.FileVersion {
		return cluster.FileVersion{File: cluster.File{Path: path}, Node: node, ID: "--password-command=x", Mode: mode}
	}
	got := sanitizeVersions("b", "/data", []cluster.FileVersion{
		version("/data/x", "", 0o755|fs.ModeSetuid|fs.ModeSetgid), version("/data/../etc/x", "b", 0), version("/database/x", "b", 0), version("data/x", "b", 0),
	})
	if want := []cluster.FileVersion{version("/data/x", "b", 0o755)}; !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

// The operator has removed a pattern since the backup. A standby took that backup, so it has only
// the ignored files that were there.
func TestRestoreKeepsFilesThatWereIgnoredThen(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	folder := filepath.Join(h.Layout.Root, "data")
	h.Config.Files = []config.Folder{{Path: folder, Ignore: []string{"cache", "*.{log,tmp}"}}}
	write := func(names ...string) {
		for _, name := range names {
			file := filepath.Join(folder, name)
			must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, nil, 0o644)))
		}
	}
	write("saved.log", "was-a-file")
	repo := newFileRepository(t)
	b := backups.FileBackup{Cluster: "c", Node: "a", At: time.Now().Add(time.Second), Ignored: backup.IgnoredBy(h.Host)}
	must(t, repo.Backup(ctx, b, h.Layout.Root, []string{"data"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, errors.Join(err, os.RemoveAll(folder)))
	h.Config.Files[0].Ignore = nil
	write("cache/page", "dir/a.log", "later", "was-a-file/b.log")

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0], After: all[0]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	j := &job{Host: h, open: func(context.Context) (source, error) { return from, nil }}
	_, err = j.run(ctx, []step{{stepFetch, j.prepareFiles}, {stepFiles, j.replaceFiles}})
	must(t, err)
	for name, want := range map[string]bool{"cache/page": true, "dir/a.log": true, "saved.log": true, "was-a-file": true, "later": false} {
		if got := exists(filepath.Join(folder, name)); got != want {
			t.Errorf("%s: exists is %t", name, got)
		}
	}
}

// The host has lost its cluster and its database, but not its folder. No backup follows the time.
func TestRestoreWithoutClusterKeepsFilesFromBeforeItsTime(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	h.Config.Files, h.Config.Etc = []config.Folder{{Path: h.Layout.Root + "/data"}}, []config.EtcPath{{Path: "/app"}}
	at := time.Now().Add(-time.Hour).Truncate(time.Second)
	write := func(written time.Time, text string, names ...string) {
		for _, name := range names {
			file := filepath.Join(h.Layout.Root, name)
			must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644), os.Chtimes(file, written, written)))
		}
	}
	write(at.Add(-time.Hour), "saved", "data/secret", "data/was-a-file", "app/conf")
	repo := newFileRepository(t)
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: at.Add(-time.Minute)}, h.Layout.Root, []string{"data", "app"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, errors.Join(err, os.Remove(h.Layout.Root+"/data/was-a-file")))
	write(at.Add(time.Second), "present", "data/new/later")
	restore := func(point backup.Point, want map[string]string) Kept {
		// Nothing tells these from the files of a fresh installation.
		write(at.Add(-time.Second), "present", "data/new/upload", "data/secret", "app/extra")
		from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: point, work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
		j := &job{Host: h, open: func(context.Context) (source, error) { return from, nil }}
		errKilled := errors.New("killed")
		if _, err := j.run(ctx, []step{{stepFetch, j.prepareFiles}, {stepFiles, func(context.Context) error { return errKilled }}}); !errors.Is(err, errKilled) {
			t.Fatal(err)
		}
		saved, err := h.Unfinished()
		must(t, err)
		j.Progress = *saved
		kept, err := j.run(ctx, []step{{stepFiles, j.replaceFiles}})
		must(t, err)
		for name, text := range want {
			if got, _ := os.ReadFile(filepath.Join(h.Layout.Root, name)); string(got) != text {
				t.Errorf("%s holds %q, want %q", name, got, text)
			}
		}
		return kept
	}

	write(at.Add(-time.Second), "present", "data/was-a-file/x")
	kept := restore(backup.Point{At: at, Before: all[0]},
		map[string]string{"data/new/upload": "present", "data/new/later": "", "data/secret": "saved", "data/was-a-file": "saved", "app/extra": ""})
	if list, _ := os.ReadFile(kept.InDoubt); !strings.HasPrefix(string(list), "/data/new/upload\n") {
		t.Errorf("in doubt are %q", list)
	}
	// A backup from after the time would have the upload.
	restore(backup.Point{At: at, Before: all[0], After: all[0]}, map[string]string{"data/new/upload": "", "data/secret": "saved"})
}
