package restic

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

func TestABackupLeavesOutOnlyWhatFileSyncReserves(t *testing.T) {
	const folder = "srv/a[1]"
	root, ctx := t.TempDir(), t.Context()
	want := map[string]bool{
		".stfolder/id": false, "d/.syncthing.understudy-1-2.tmp": false,
		"d/.stfolder": true, "d/.syncthing.x.tmp": true, ".stignore": true,
	}
	for name := range want {
		file := filepath.Join(root, folder, name)
		must(t, os.MkdirAll(filepath.Dir(file), 0o755))
		must(t, os.WriteFile(file, nil, 0o644))
	}
	r := &Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, r.Init(ctx))
	must(t, r.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, root, []string{folder}, func(string) {}))
	all, err := r.List(ctx)
	must(t, err)
	files, err := r.Files(ctx, all[0].ID)
	must(t, err)
	saved := map[cluster.FilePath]bool{}
	for _, f := range files {
		if saved[f.Path] = true; f.Changed.IsZero() {
			t.Errorf("%s has no ctime", f.Path)
		}
	}
	for name := range want {
		if got := saved[cluster.FilePath("/"+folder+"/"+name)]; got != want[name] {
			t.Errorf("%s: saved is %v", name, got)
		}
	}
}

// Earlier builds passed the key in the environment, where restic keeps a byte order mark.
func TestKeyArrivesUnchanged(t *testing.T) {
	r := &Repository{Location: t.TempDir(), Key: "\ufefftwo\nlines", CacheDir: t.TempDir()}
	must(t, r.Init(t.Context()))
	list := exec.Command(Program, "snapshots", "--no-cache", "--repo="+r.Location)
	list.Env = []string{"RESTIC_PASSWORD=" + r.Key}
	if out, err := list.CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}

// restic repeats its status while the repository hangs.
func TestOnlyANewStatusIsProgress(t *testing.T) {
	calls := 0
	count := func(string) { calls++ }
	fmt.Fprint(backupProgress(count), `{"seconds_elapsed":2,"percent_done":0.50001,"total_files":9}
{"seconds_elapsed":4,"percent_done":0.50002,"total_files":9}
{"seconds_elapsed":6,"percent_done":0.50002,"total_files":9}
`)
	fmt.Fprint(deleteProgress(count), "[0:02] 10.00%  1 / 10 packs repacked\n[0:04] 20.00%  2 / 10 packs repacked\n[1:00:06] 20.00%  2 / 10 packs repacked\n")
	if calls != 4 {
		t.Errorf("%d of 6 lines count as progress, want 4", calls)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
