package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Whoever can write to the shared directory plants links there. That needs no key.
func TestLinksInTheRepositoryDoNotReachTheDatabase(t *testing.T) {
	t.Parallel()
	r, ctx := newRepository(t, pgtest.Dir(t), "127.71.5.33"), t.Context()
	db, backups := r.Database, filepath.Join(r.Database.Path, "backup/understudy")
	r.saveDatabase(t)
	version := filepath.Join(db.Local.DataDir, "PG_VERSION")
	want, err := os.ReadFile(version)
	must(t, err)
	attack := func(link, target string, victim func() error) {
		t.Helper()
		must(t, os.RemoveAll(link))
		must(t, os.Symlink(target, link))
		if err := victim(); !strings.Contains(fmt.Sprint(err), "Permission denied") {
			t.Errorf("with a link to %s: got %v, want a refusal; does this kernel have Landlock?", target, err)
		}
		must(t, os.RemoveAll(link))
		if got, err := os.ReadFile(version); string(got) != string(want) {
			t.Errorf("with a link to %s: PG_VERSION holds %.20q, %v", target, got, err)
		}
	}

	expire := func() error { return db.Expire(ctx) }
	attack(filepath.Join(backups, "backup.info.pgbackrest.tmp"), version, expire)
	attack(filepath.Join(backups, "20000101-000000F"), db.Local.SocketDir, expire)
	attack(filepath.Join(backups, "20000101-000000F"), db.Local.DataDir, expire)
	if _, err := os.Stat(filepath.Join(db.Local.SocketDir, fmt.Sprint(".s.PGSQL.", db.Local.Port))); err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(filepath.Join(db.Local.DataDir, "global/pg_control")); err != nil {
		t.Error(err)
	}
}
