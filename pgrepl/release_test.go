package pgrepl_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// pg_dropcluster leaves the mark of an unfinished rewind, which is beside the data directory.
func TestRewindMarkOfDroppedDatabase(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	before := time.Now().Add(-time.Hour) // pgtest may copy a directory that it made earlier
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.62.14.8")
	mark := n.Instance.DataDir + ".rewinding"
	must(t, os.WriteFile(mark, nil, 0o644))
	if problems := n.Setup.Preflight(ctx); len(problems) != 1 || !strings.Contains(problems[0].What, pgrepl.ErrRewinding.Error()) {
		t.Errorf("with a mark of this database: got %v, want the unfinished rewind", problems)
	}
	must(t, os.Chtimes(mark, before, before))
	if problems := n.Setup.Preflight(ctx); len(problems) != 0 {
		t.Errorf("with a mark that is older than the database: %v", problems)
	}
	must(t, n.Data.MarkComplete(ctx))
	if !n.Data.Complete() {
		t.Error("the mark of the dropped database is left")
	}
}
