package backup

import (
	"path/filepath"
	"testing"
	"time"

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
