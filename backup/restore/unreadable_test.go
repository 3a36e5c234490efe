package restore

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
)

// restic passes over a backup that it cannot read, and its exit status is 0.
func TestARestoreDoesNotPassOverAnUnreadableBackupOfFiles(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newBackedUp(t, "127.71.14.23")
	h.archive(t)
	must(t, os.WriteFile(h.Layout.Root+"/file", nil, 0o644))
	b := backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}
	must(t, h.repo.Files.Backup(ctx, b, h.Layout.Root, []string{"file"}, func(string) {}))
	saved, _ := filepath.Glob(h.repo.Files.Location + "/snapshots/*")
	b.ID = filepath.Base(saved[0])
	must(t, errors.Join(os.Remove(saved[0]), os.WriteFile(saved[0], make([]byte, 300), 0o644)))

	if files, err := h.repo.Files.Files(ctx, b.ID); err == nil {
		t.Errorf("the backup lists %v, want an error", files)
	}
	_, err := h.find(ctx, time.Now(), stage(t.TempDir()), nil)
	if err == nil || !strings.Contains(err.Error(), b.ID[:8]) || !strings.Contains(err.Error(), "--skip-damaged") {
		t.Errorf("the restore ends with %v, want a refusal", err)
	}
	h.SkipDamaged = true
	_, err = h.find(ctx, time.Now(), stage(t.TempDir()), nil)
	if notes := h.Show.(*notes).text; err != nil || !strings.Contains(notes, b.ID[:8]) {
		t.Errorf("with the flag, the restore says %q, and ends with %v", notes, err)
	}
}
