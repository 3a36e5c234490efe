package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// makeUnreadable lets every fetch of an archived segment fail, as an outage of the repository does.
func (n *activeNode) makeUnreadable(t *testing.T, s backups.Segment) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(n.repo.Database.Path, "archive/*/*/*", s.Name()+"-*"))
	if err != nil || len(files) != 1 {
		t.Fatalf("got %q (%v), want one file of segment %s", files, err, s.Name())
	}
	must(t, os.Chmod(files[0], 0))
}

// If PostgreSQL takes a failed fetch for a missing segment, it tries that of the former timeline.
func TestRestoreStopsAtAnUnreadableSegment(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.158"), t.Context()
	n.backUpTable(t)
	n.execute(t, "insert into t values ('first')")
	early := time.Now()
	n.execute(t, "insert into t values ('shared')")
	n.archiveAll(t)
	n.execute(t, "insert into t values ('before the fork')")
	fork := n.pg.Monitor.Observe(ctx).Position.LSN
	former, own := backups.Branch{Timeline: 2}.SegmentAt(fork, 16<<20), backups.Branch{Timeline: 1000}.SegmentAt(fork, 16<<20)
	segment, err := os.ReadFile(n.pg.Backups.WALFile(former.Name()))
	must(t, err)
	history, err := os.ReadFile(n.pg.Backups.WALFile("00000002.history"))
	must(t, err)
	n.execute(t, "insert into t values ('undone')")
	at := time.Now()
	n.execute(t, "insert into t values ('later')")
	n.archiveAll(t)
	n.archiveFiles(t, map[string][]byte{
		"00000002.history": history,
		"000003E8.history": fmt.Appendf(nil, "%s2\t%s\tended\n%s\n", history, fork, backups.RestoredComment(early)),
		own.Name():         segment,
	})
	n.makeUnreadable(t, own)

	if rows, err := n.restoreRows(t, at); err == nil || !strings.Contains(err.Error(), own.Name()) {
		t.Errorf("got %q (%v), want an error that names the segment", rows, err)
	}
	if rows, err := n.restoreRows(t, early); rows != "first" {
		t.Errorf("before that segment: got %q (%v), want the first row", rows, err)
	}

	// If the whole repository is away, pgBackRest's own error names no segment.
	point, err := n.repo.Find(ctx, early, nil)
	must(t, err)
	infos, err := filepath.Glob(filepath.Join(n.repo.Database.Path, "archive/*/archive.info*"))
	must(t, err)
	for _, info := range infos {
		must(t, os.Chmod(info, 0))
	}
	_, _, err = point.RestoreDatabase(ctx, n.pg, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
	if err == nil || !strings.Contains(err.Error(), `could not restore file "0000`) {
		t.Errorf("without a repository: got %v, want an error that names the segment", err)
	}
}
