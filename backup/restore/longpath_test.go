package restore

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node/config"
)

// writeLongestPath creates a file below dir whose path has the most bytes that Linux accepts.
func writeLongestPath(t *testing.T, dir string) string {
	t.Helper()
	for len(dir) < unix.PathMax-250 {
		dir += "/" + strings.Repeat("d", 200)
	}
	file := dir + "/" + strings.Repeat("f", unix.PathMax-2-len(dir))
	must(t, errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(file, nil, 0o644)))
	return file
}

// A restore puts a directory before each path, so it needs longer ones than the backup did.
func TestALongPathCannotBlockARestore(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	folder := h.Layout.Root + "/data"
	h.Config.Files = []config.Folder{{Path: folder}}
	repo := newFileRepository(t)
	writeLongestPath(t, folder+"/saved")
	must(t, os.WriteFile(folder+"/a", []byte("saved"), 0o644))
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, h.Layout.Root, []string{"data"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, errors.Join(err, os.RemoveAll(folder+"/saved"), os.Remove(folder+"/a")))
	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0], After: all[0]},
		work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	j := &job{Host: h, open: func(context.Context) (source, error) { return from, nil }}
	steps := []step{{stepFetch, j.prepareFiles}, {stepFiles, j.replaceFiles}}
	if _, err := j.run(ctx, steps); !IsDamaged(err) {
		t.Errorf("the run without --skip-damaged ends with %.200v", err)
	}

	// The restore could keep no copy of this one. It must say so before it changes anything.
	h.SkipDamaged = true
	live := writeLongestPath(t, folder+"/live")
	if _, err := j.run(ctx, steps); err == nil || !strings.HasPrefix(err.Error(), stepFetch) || !strings.Contains(err.Error(), "move or delete it") {
		t.Errorf("the run with a long path in the folder ends with %.200v", err)
	}

	must(t, os.Remove(live))
	kept, err := j.run(ctx, steps)
	if text, _ := os.ReadFile(folder + "/a"); err != nil || string(text) != "saved" || kept.Damaged == "" {
		t.Errorf("the file holds %q, the list is %q, and the error %.200v", text, kept.Damaged, err)
	}
}
