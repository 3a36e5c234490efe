package backup

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A restore runs PostgreSQL without the host's configuration.
func TestRestoreWithLargeSegments(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.73", pgtest.LargeSegments), t.Context()
	n.backUpTable(t)
	n.execute(t, "insert into t values ('kept')")
	at := time.Now()
	n.execute(t, "insert into t values ('undone')")
	n.archiveAll(t)

	point, err := n.repo.Find(ctx, at, nil)
	must(t, err)
	scratch, _, err := point.RestoreDatabase(ctx, n.pg, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
	must(t, err)
	defer scratch.Close()
	must(t, scratch.MakeStandalone()) // as for "restore --to"
	rows, err := n.repo.user.Run(ctx, command.Op{Label: "read the copy", In: strings.NewReader("table t\n"),
		Argv: []string{filepath.Join(pgtest.BinDir, "postgres"), "--single", "-D", scratch.DataDir, "postgres"}})
	if must(t, err); !strings.Contains(rows, "kept") || strings.Contains(rows, "undone") {
		t.Errorf("the copy has %s", rows)
	}
}
