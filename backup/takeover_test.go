package backup

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Another database takes the repository over. The backups of the former one stay for keep_days.
func TestTakeOverKeepsBackups(t *testing.T) {
	t.Parallel()
	dir := pgtest.Dir(t)
	former := newRepository(t, dir, "127.71.1.1")
	former.saveDatabase(t)
	for _, age := range []time.Duration{16 * day, 15 * day, day} {
		former.saveFiles(t, time.Now().Add(-age))
	}

	r := newRepository(t, dir, "127.71.1.2")
	r.saveDatabase(t)
	must(t, r.expireFiles(t.Context(), r.mustList(t), func(string) {}))
	if files := r.mustList(t).Files; len(files) != 2 {
		t.Errorf("%d backups of files are left, want the 2 that cover 14 days", len(files))
	}
	for _, pattern := range []string{"backup/understudy/*F", "archive/understudy/*/*/*.zst"} {
		if found, _ := filepath.Glob(filepath.Join(r.Database.Path, pattern)); len(found) != 2 {
			t.Errorf("pgBackRest has kept %q, want one of each database", found)
		}
	}
}

// The operator names another repository, and does not restart backup-runner.
func TestTasksFailAfterAChangeOfRepository(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.17"), t.Context()
	configure := func(repository string) {
		file, text := n.host.Layout.Config, fmt.Appendf(nil, "backup: {repository: %s, key_file: /key}", repository)
		must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, text, 0o644)))
	}
	for _, repository := range []string{n.host.Config.Backup.Repository, "not valid"} {
		configure(repository)
		_, _, err := n.open(ctx)
		must(t, err)
	}

	configure("/mnt/new")
	n.fillSegment(t)
	must(t, n.step(ctx))
	n.update(t, func(s *backups.State) { s.Archive.End = wal.Position{Timeline: 2, LSN: 1 << 40} })
	n.task.view.Info = &n.host.Record.Info
	for _, kind := range []backups.Task{backups.WAL, backups.Files, backups.Database, backups.Drill} {
		if _, err := n.do(ctx, kind, n.task); !strings.Contains(errorText(err), "restart understudy-backup-runner") {
			t.Fatalf("the %s ends with %v", kind.Noun(), err)
		}
	}
	if n.switchedAt == 0 {
		t.Error("the latest commits are not archived")
	}
}
