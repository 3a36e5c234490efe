package restic

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/internal/wait"
)

// While the repository is unmounted, its path leads to the disk below the mount point. A link has
// the same effect, and needs no root.
func TestADeletionSavesNothingOnAnotherDisk(t *testing.T) {
	if !command.HasLandlock() {
		return
	}
	other, err := os.MkdirTemp("/var/tmp", "restic-") // restic may read /tmp
	must(t, err)
	defer os.RemoveAll(other)
	root := t.TempDir()
	must(t, os.WriteFile(filepath.Join(root, "file"), nil, 0o644))
	r := &Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, r.Init(t.Context()))
	must(t, r.Backup(t.Context(), backups.FileBackup{Cluster: "c", At: time.Now()}, root, []string{"file"}, func(string) {}))
	all, err := r.List(t.Context())
	locks := filepath.Join(r.Location, "locks")
	must(t, errors.Join(err, os.Remove(locks), os.Symlink(other, locks)))

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() { // restic would try again for a minute; each attempt leaves an empty file
		defer cancel()
		_ = wait.Until(ctx, 10*time.Millisecond, func() (bool, error) {
			attempts, err := os.ReadDir(other)
			return len(attempts) > 1, err
		})
	}()
	if r.Delete(ctx, func(string) {}, all[0].ID) == nil {
		t.Error("restic has saved its lock outside the repository")
	}
}
