package restore

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node/config"
)

// One bit has flipped in a large file. restic writes that file with its full size and a hole.
func TestRestoreWithDamagedFile(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newHost(t)
	folder, large := h.Layout.Root+"/data", make([]byte, 9<<20) // more than one blob
	h.Config.Files = []config.Folder{{Path: folder}}
	repo := newFileRepository(t)
	rand.Read(large)
	must(t, errors.Join(os.Mkdir(folder, 0o755), os.WriteFile(folder+"/a: b", large, 0o644), os.WriteFile(folder+"/a", []byte("saved"), 0o644)))
	must(t, os.Symlink("a", folder+"/link"))
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, h.Layout.Root, []string{"data"}, func(string) {}))
	packs, _ := filepath.Glob(repo.Location + "/data/*/*")
	for _, file := range packs {
		if pack, _ := os.ReadFile(file); len(pack) > 1<<20 {
			pack[len(pack)/2] ^= 1
			must(t, errors.Join(os.Remove(file), os.WriteFile(file, pack, 0o600)))
		}
	}
	all, err := repo.List(ctx)
	must(t, errors.Join(err, os.WriteFile(folder+"/a: b", []byte("live"), 0o644), os.WriteFile(folder+"/a", []byte("live"), 0o644)))
	open := func() *past {
		return &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0], After: all[0]},
			work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	}
	expect := func(want map[string]string) {
		t.Helper()
		for file, text := range want {
			if got, _ := os.ReadFile(file); string(got) != text {
				t.Errorf("%s holds %.20q, want %q", file, got, text)
			}
		}
	}

	from := open()
	j := &job{Host: h, open: func(context.Context) (source, error) { return from, nil }}
	steps := []step{{stepFetch, j.prepareFiles}, {stepFiles, j.replaceFiles}}
	if _, err := j.run(ctx, steps); err == nil || !strings.Contains(err.Error(), "--skip-damaged") || !strings.Contains(h.Show.(*notes).text, `"/data/a: b"`) {
		t.Errorf("the restore says %q, and ends with %v", h.Show.(*notes).text, err)
	}
	expect(map[string]string{folder + "/a": "live", folder + "/a: b": "live"})

	// This run is interrupted. Without the flag, the next one tries the file again.
	h.SkipDamaged = true
	errKilled := errors.New("killed")
	interrupted := slices.Insert(slices.Clone(steps), 1, step{stepStop, func(context.Context) error { return errKilled }})
	if _, err := j.run(ctx, interrupted); !errors.Is(err, errKilled) {
		t.Fatal(err)
	}
	saved, err := h.Unfinished()
	must(t, err)
	j.Progress, h.SkipDamaged = *saved, false
	j.Done = slices.Clone(saved.Done)
	if _, err := j.run(ctx, interrupted); !IsDamaged(err) {
		t.Errorf("the run without the flag ends with %v", err)
	}
	// Once the application has stopped, a run without the flag keeps the list and finishes.
	j.Progress = *saved
	j.Done = append(j.Done, stepStop)
	kept, err := j.run(ctx, steps)
	must(t, err)
	expect(map[string]string{folder + "/a": "saved", folder + "/a: b": "live", kept.Damaged: "/data/a: b\n"})

	h.SkipDamaged = true
	got := Extracted{Files: t.TempDir() + "/files"}
	must(t, open().extractFiles(ctx, Extract{Dir: filepath.Dir(got.Files)}, &got))
	expect(map[string]string{got.Files + "/data/link": "saved", got.Files + "/data/a: b": "", got.Damaged: "/data/a: b\n"})
}
