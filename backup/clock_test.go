package backup

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A clock was 30 days ahead during a backup of files. That backup is not the newest one.
func TestFindIgnoresTheFuture(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.2.1")
	r.saveDatabase(t)
	r.saveFiles(t, time.Now().Add(30*day))
	newest := time.Now().Add(time.Second).Truncate(time.Second)
	r.saveFiles(t, newest)

	p, err := r.Find(t.Context(), time.Time{}, nil)
	if must(t, err); !p.At.Equal(newest) {
		t.Errorf("latest is %s, want %s", p.At, newest)
	}
	p, err = r.Find(t.Context(), newest.Add(time.Second), nil)
	if must(t, err); p.After.ID != "" {
		t.Errorf("the files after the newest backup come from one of %s", p.After.At)
	}
}

// The database's clock was ahead, so commits from before a backup of files are dated after it.
func TestRestorePassesCommitsOfAWrongClock(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.52"), t.Context()
	at := n.backUpTable(t)
	n.execute(t, "insert into t values ('ahead')")
	n.execute(t, "insert into t values ('acknowledged')")
	b := backups.FileBackup{At: at, Node: "a", Cluster: "c", Position: n.pg.Monitor.Observe(ctx).Position}
	must(t, n.repo.Files.Backup(ctx, b, n.repo.host.Layout.Root, []string{"etc"}, func(string) {}))
	between := time.Now()
	n.execute(t, "insert into t values ('later')")
	n.archiveAll(t)

	if rows, err := n.restoreRows(t, time.Time{}); rows != "ahead acknowledged" {
		t.Errorf("latest: got %q (%v), want the rows from before the backup of files", rows, err)
	}
	if rows, err := n.restoreRows(t, at.Add(time.Microsecond)); err == nil || !strings.Contains(err.Error(), "--at "+at.Format(time.RFC3339)) {
		t.Errorf("before the wrong date: got %q (%v), want a refusal that names %s", rows, err, at)
	}
	if rows, err := n.restoreRows(t, between); rows != "ahead acknowledged" {
		t.Errorf("after the wrong date: got %q (%v), want the rows of that time", rows, err)
	}
}
