package backup

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The WAL and the base backup name a tablespace by its absolute path.
func TestRestoreLeavesATablespaceAlone(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.221"), t.Context()
	n.backUpTable(t)
	n.archiveAll(t)
	space, dir := pgtest.Dir(t), filepath.Join(pgtest.Dir(t), "restored")
	n.db.Own(t, space)
	point, err := n.repo.Find(ctx, time.Now(), nil)
	must(t, err)
	quiet := func(string) {}
	wantRefusal := func(when string, err error) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), "tablespace in "+strconv.Quote(space)) {
			t.Fatalf("%s: got %v, want an error that names the tablespace", when, err)
		}
	}

	fetched, err := point.fetch(ctx, n.pg, dir, quiet)
	must(t, err)
	defer fetched.Close()
	n.execute(t, "create tablespace big location '"+space+"'")
	n.execute(t, "create table orders tablespace big as select 1 as id")
	point.At = time.Now()
	n.execute(t, "insert into orders values (2)")
	n.archiveAll(t)
	_, err = fetched.RecoverTo(ctx, point.recovery(quiet), point.At, 0, 0)
	wantRefusal("created during the fetch", err)
	_, err = point.fetch(ctx, n.pg, dir, quiet)
	wantRefusal("in use", err)

	n.db.Stop(t)
	kept := n.db.DataDir + ".before-restore-1"
	must(t, os.Rename(n.db.DataDir, kept))
	_, _, err = point.RestoreDatabase(ctx, n.pg, dir, 0, quiet)
	wantRefusal("in a kept directory", err)

	// A new host has only the empty directory.
	versions, err := filepath.Glob(filepath.Join(space, "PG_*"))
	must(t, err)
	must(t, os.RemoveAll(versions[0]))
	must(t, os.RemoveAll(kept))
	scratch, _, err := point.RestoreDatabase(ctx, n.pg, dir, 0, quiet)
	must(t, err)
	defer scratch.Close()
	var table strings.Builder
	must(t, scratch.DumpTable(ctx, "postgres", "orders", &table))
	if !strings.Contains(table.String(), "stdin;\n1\n\\.") {
		t.Errorf("want only the first row:\n%s", &table)
	}
}

// Landlock limits what a backup reads. A tablespace is behind a link, outside the data directory.
func TestBackupIncludesATablespace(t *testing.T) {
	t.Parallel()
	n, space := newActiveNode(t, "127.71.5.134"), pgtest.Dir(t)
	n.db.Own(t, space)
	n.execute(t, "create tablespace big location '"+space+"'")
	n.execute(t, "create table orders tablespace big as select 1 as id")
	must(t, n.repo.Database.Backup(t.Context(), true, "a", nil, func(string) {}))
}
