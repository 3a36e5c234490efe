package backup

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
)

// dateSegments sets when the segments whose names have a prefix were archived.
func (r *Repository) dateSegments(t *testing.T, prefix string, at time.Time) {
	t.Helper()
	files, err := filepath.Glob(r.Database.Path + "/archive/*/*/*/" + prefix + "*")
	must(t, err)
	for _, file := range files {
		must(t, os.Chtimes(file, time.Time{}, at))
	}
}

// A standby that was off is promoted with --allow-data-loss. The archive has what it has missed.
func TestRestoreReachesWhatAPromotionHasDiscarded(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.91"), t.Context()
	n.backUpTable(t)
	n.execute(t, "insert into t values ('shared')")
	archivePromotion := n.forkHere(t, 3, "")
	n.execute(t, "insert into t values ('discarded')")
	saved := backups.FileBackup{At: time.Now(), Node: "a", Cluster: "c", Position: n.pg.Monitor.Observe(ctx).Position}
	must(t, n.repo.Files.Backup(ctx, saved, n.repo.host.Layout.Root, []string{"etc"}, func(string) {}))
	n.execute(t, "insert into t values ('last')")
	at := time.Now()
	n.execute(t, "insert into t values ('too late')")
	n.archiveAll(t)
	archivePromotion()
	n.repo.dateSegments(t, "00000002", at)
	n.repo.dateSegments(t, "00000003", at.Add(time.Hour))

	p, err := n.repo.Find(ctx, at, nil)
	if must(t, err); p.Branch.Timeline != 2 || p.Before.ID == "" {
		t.Fatalf("got timeline %d and the files %+v, want timeline 2 with its files", p.Branch.Timeline, p.Before)
	}
	if rows, err := n.restoreRows(t, at); rows != "shared discarded last" {
		t.Errorf("got %q (%v), want the rows of that time", rows, err)
	}
	if p, err = n.repo.findKept(ctx, at, nil); err != nil || p.Branch.Timeline != 3 {
		t.Errorf("a drill follows timeline %d (%v), want 3", p.Branch.Timeline, err)
	}
	p, err = n.repo.Find(ctx, at.Add(time.Minute), nil)
	if must(t, err); p.Branch.Timeline != 3 || p.Before.ID != "" || len(p.Discarded) != 1 {
		t.Errorf("between the two: got timeline %d, the files %+v and %+v, want 3 with a warning", p.Branch.Timeline, p.Before, p.Discarded)
	}
}

// The promoted node's WAL passes the position of the lost node's last backup of files.
func TestFindMarksDiscardedFilesThatTheArchiveDoesNotReach(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.92"), t.Context()
	n.backUpTable(t)
	archivePromotion := n.forkHere(t, 3, "")
	n.execute(t, "insert into t values ('archived')")
	n.archiveAll(t)
	n.execute(t, "insert into t values ('lost')")
	saved := backups.FileBackup{At: time.Now().Truncate(time.Second).Add(time.Second), Node: "a", Cluster: "c", Position: n.pg.Monitor.Observe(ctx).Position}
	must(t, n.repo.Files.Backup(ctx, saved, n.repo.host.Layout.Root, []string{"etc"}, func(string) {}))
	archivePromotion()
	segment, err := os.ReadFile(n.repo.firstSegment(t))
	must(t, err)
	n.archiveFiles(t, map[string][]byte{backups.Branch{Timeline: 3}.SegmentAt(saved.Position.LSN, 16<<20).Name(): segment})
	n.repo.dateSegments(t, "00000003", saved.At.Add(time.Hour))

	p, err := n.repo.Find(ctx, saved.At, nil)
	if must(t, err); !p.IsDiscarded() || !p.Before.Unarchived {
		t.Errorf("got timeline %d and the files %+v, want timeline 2 with unarchived files", p.Branch.Timeline, p.Before)
	}
}
