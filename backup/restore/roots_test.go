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
	write := func(text string, names ...string) {
		for _, name := range names {
			file := filepath.Join(h.Layout.Root, name)
			must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)))
		}
	}
	write("old", "srv/app/uploads/a", "srv/app/plugins/b", "srv/app/key", "etc/web/sites/app", "etc/web/main.conf")
	repo := &restic.Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, repo.Init(ctx))
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, h.Layout.Root,
		[]string{"srv/app/uploads", "etc/web/sites/app"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, err)
	write("later", "srv/app/uploads/a", "srv/app/uploads/new", "etc/web/sites/app")
	h.Config.Files = []config.Folder{{Path: filepath.Join(h.Layout.Root, "srv/app")}}
	h.Config.Etc = []config.EtcPath{{Path: "/etc/web"}}

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0], After: all[0]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	j := &job{Host: h, open: func(context.Context) (source, error) { return from, nil }}
	_, err = j.run(ctx, []step{{stepFetch, j.prepareFiles}, {stepFiles, j.replaceFiles}})
	must(t, err)
	for name, want := range map[string]string{"srv/app/uploads/a": "old", "srv/app/uploads/new": "", "etc/web/sites/app": "old",
		"srv/app/plugins/b": "old", "srv/app/key": "old", "etc/web/main.conf": "old"} {
		if got, err := os.ReadFile(filepath.Join(h.Layout.Root, name)); string(got) != want {
			t.Errorf("%s has %q, want %q (%v)", name, got, want, err)
		}
	}
	from.warnOfRoots(nil)
	if text := h.Show.(*notes).text; !strings.Contains(text, "lacks /srv/app,") || !strings.Contains(text, "lacks /etc/web,") {
		t.Errorf("the plan says: %q", text)
	}
}
