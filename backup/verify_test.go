package backup

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A new backup of the files builds on the damaged data, so it must not end the alarm.
func TestDamagedFilesAreReportedUntilVerifyPasses(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.31"), t.Context()
	report := func() cluster.BackupReport {
		n.update(t, func(s *backups.State) { s.Since = time.Now() })
		state, err := n.reg.Backups.Get(ctx)
		must(t, err)
		return state.Report(true, time.Now())
	}
	n.repo.saveFiles(t, time.Now())
	packs, err := filepath.Glob(n.repo.Files.Location + "/data/*/*")
	must(t, err)
	flipBit := func() {
		pack, err := os.ReadFile(packs[0])
		must(t, err)
		pack[len(pack)-10] ^= 1 // in the header, which no backup reads
		must(t, os.Chmod(packs[0], 0o600))
		must(t, os.WriteFile(packs[0], pack, 0o600))
	}

	flipBit()
	if _, err := n.repo.Verify(ctx, n.reg); err == nil || !strings.Contains(err.Error(), "--take-over") {
		t.Errorf("the error names no remedy: %v", err)
	}
	n.repo.saveFiles(t, time.Now())
	if !report().FilesFailedVerify {
		t.Error("the damage is not reported")
	}
	flipBit()
	must(t, n.repo.verifyFiles(ctx, n.reg))
	if report().FilesFailedVerify {
		t.Error("the damage is still reported")
	}
}

// pgBackRest lists a backup from backup.info, but verifies only those whose manifest it finds.
func TestVerifyFindsALostBackup(t *testing.T) {
	t.Parallel()
	r, ctx := newRepository(t, pgtest.Dir(t), "127.71.5.34"), t.Context()
	r.saveDatabase(t)
	must(t, r.Database.Verify(ctx))
	id := r.mustList(t).Database.Backups[0].ID
	dir := filepath.Join(r.Database.Path, "backup/understudy", id)
	for _, lost := range [][]string{{"backup.manifest", "backup.manifest.copy"}, {"."}} {
		for _, name := range lost {
			must(t, os.RemoveAll(filepath.Join(dir, name)))
		}
		if err := r.Database.Verify(ctx); !strings.Contains(errorText(err), id) {
			t.Errorf("without %q, verify ends with %v", lost, err)
		}
	}
	r.saveDatabase(t) // as the error advises
	must(t, r.Database.Verify(ctx))
}

// Moving one file away repairs this damage, so nobody must give up the repository for it.
func TestVerifyNamesTheRemedyForAnUnreadableBackup(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.5.58")
	must(t, os.WriteFile(n.repo.Files.Location+"/snapshots/"+strings.Repeat("ab", 32), make([]byte, 300), 0o644))
	if err := n.repo.verifyFiles(t.Context(), n.reg); !strings.Contains(errorText(err), "'understudy backup list' warns") {
		t.Errorf("verify ends with %v", err)
	}
}

// A deletion would fail, because restic cannot tell which data the unreadable backup needs.
func TestAnUnreadableBackupRaisesAnAlarmAndStopsOnlyTheExpiry(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.5.117")
	must(t, os.MkdirAll(filepath.Dir(n.host.Layout.Config), 0o755))
	must(t, os.WriteFile(n.host.Layout.Config, []byte("files: []\n"), 0o644))
	n.task.view.Info = &n.host.Record.Info
	n.repo.saveFiles(t, time.Now().Add(-30*day))
	n.repo.saveFiles(t, time.Now().Add(-20*day))
	must(t, os.WriteFile(n.repo.Files.Location+"/snapshots/"+strings.Repeat("ab", 32), make([]byte, 300), 0o644))
	before := n.repo.mustList(t)
	before.Database.Backups = []backups.BaseBackup{{Ended: time.Now()}}

	_, err := n.backUpFiles(t.Context(), n.repo, before, n.task)
	if text := errorText(err); !errors.Is(err, errSaved) || !strings.Contains(text, "abababab") || !strings.Contains(text, "docs/guides/backups.md") {
		t.Errorf("the backup ends with %v, want the name of the unreadable one and a remedy", err)
	}
	if after := n.repo.mustList(t); len(after.Files) != len(before.Files)+1 {
		t.Errorf("there are %d backups, want %d", len(after.Files), len(before.Files)+1)
	}
}
