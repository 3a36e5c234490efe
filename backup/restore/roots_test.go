package restore

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node/config"
)

// Since the backup, understudy.yaml lists the directories above a folder and a file. restic lists
// those directories too, but has not saved their other content.
func TestRestoreKeepsWhatAWiderRootHasAdded(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	writeFiles(t, h, "old", "srv/app/uploads/a", "srv/app/plugins/b", "srv/app/key", "etc/web/sites/app", "etc/web/main.conf")
	repo := newFileRepository(t)
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, h.Layout.Root,
		[]string{"srv/app/uploads", "etc/web/sites/app"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, err)
	writeFiles(t, h, "later", "srv/app/uploads/a", "srv/app/uploads/new", "etc/web/sites/app")
	h.Config.Files = []config.Folder{{Path: filepath.Join(h.Layout.Root, "srv/app")}}
	h.Config.Etc = []config.EtcPath{{Path: "/etc/web"}}

	from := restoreFiles(t, h, repo, backup.Point{At: all[0].At, Before: all[0], After: all[0]}, map[string]string{
		"srv/app/uploads/a": "old", "srv/app/uploads/new": "", "etc/web/sites/app": "old",
		"srv/app/plugins/b": "old", "srv/app/key": "old", "etc/web/main.conf": "old"})
	from.warnOfRoots(nil)
	if text := h.Show.(*notes).text; !strings.Contains(text, "lacks /srv/app,") || !strings.Contains(text, "lacks /etc/web,") {
		t.Errorf("the plan says: %q", text)
	}
}

// The roots became wider after the restored time, and the next backup has all of them. Before that,
// the application changed a file outside the former root, so no version shows that it existed.
func TestRestoreRemovesNothingThatOnlyTheBackupAfterCovers(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	repo := newFileRepository(t)
	save := func(at time.Time, roots ...string) {
		must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: at}, h.Layout.Root, roots, func(string) {}))
	}
	writeFiles(t, h, "old", "srv/app/data/uploads/a", "etc/web/sites/app", "etc/web/mods/a", "etc/web/mods/edited", "etc/new/a", "etc/new/edited")
	must(t, os.Chmod(h.Layout.Root+"/srv/app/data", 0o700))
	at := time.Now()
	save(at.Add(-time.Minute), "srv/app/data/uploads", "etc/web/sites")
	writeFiles(t, h, "later", "etc/web/mods/edited", "etc/new/edited", "etc/web/sites/new")
	save(at.Add(time.Minute), "srv/app", "etc/web", "etc/new")
	all, err := repo.List(ctx)
	must(t, errors.Join(err, os.RemoveAll(h.Layout.Root+"/srv/app/data")))
	h.Config.Files = []config.Folder{{Path: h.Layout.Root + "/srv/app"}}
	h.Config.Etc = []config.EtcPath{{Path: "/etc/web"}, {Path: "/etc/new"}}

	restoreFiles(t, h, repo, backup.Point{At: at, Before: all[0], After: all[1]}, map[string]string{
		"srv/app/data/uploads/a": "old", "etc/web/mods/edited": "later", "etc/new/edited": "later", "etc/web/sites/new": ""})
	if info, err := os.Stat(h.Layout.Root + "/srv/app/data"); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("the directory above the former root has lost its mode: %v, %v", info.Mode(), err)
	}
}

// A folder was renamed or unlisted before the next backup, and is back now. No backup has its last
// files.
func TestRestoreKeepsTheLastFilesOfAFolderThatTheBackupAfterLacks(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	repo := newFileRepository(t)
	save := func(at time.Time, roots ...string) {
		must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: at}, h.Layout.Root, roots, func(string) {}))
	}
	writeFiles(t, h, "old", "data/a", "other/a")
	save(time.Now().Add(-time.Minute), "data", "other")
	writeFiles(t, h, "old", "data/uploaded")
	at := time.Now()
	save(at.Add(time.Minute), "other")
	writeFiles(t, h, "later", "data/new")
	all, err := repo.List(ctx)
	must(t, err)
	h.Config.Files = []config.Folder{{Path: h.Layout.Root + "/data"}}

	restoreFiles(t, h, repo, backup.Point{At: at, Before: all[0], After: all[1]},
		map[string]string{"data/a": "old", "data/uploaded": "old", "data/new": ""})
}

func writeFiles(t *testing.T, h *Host, text string, names ...string) {
	for _, name := range names {
		file := filepath.Join(h.Layout.Root, name)
		must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)))
	}
}

// restoreFiles restores a point in place, and checks the content of some files.
func restoreFiles(t *testing.T, h *Host, repo *restic.Repository, point backup.Point, want map[string]string) *past {
	t.Helper()
	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: point, work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	j := &job{Host: h, open: func(context.Context) (source, error) { return from, nil }}
	_, err := j.run(t.Context(), []step{{stepFetch, j.prepareFiles}, {stepFiles, j.replaceFiles}})
	must(t, err)
	for name, text := range want {
		if got, err := os.ReadFile(filepath.Join(h.Layout.Root, name)); string(got) != text {
			t.Errorf("%s has %q, want %q (%v)", name, got, text, err)
		}
	}
	return from
}
