package backup

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

// The majority has backed up its files during a partition, and the minority's database was kept.
func TestFindSkipsTheFilesOfADiscardedDatabase(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.23"), t.Context()
	must(t, os.MkdirAll(filepath.Dir(n.host.Layout.Config), 0o755))
	must(t, os.WriteFile(n.host.Layout.Config, []byte("files: []\n"), 0o644))
	n.task.view.Info = &n.host.Record.Info
	backUpFiles := func() {
		_, err := n.backUpFiles(ctx, n.repo, Contents{}, n.task)
		must(t, err)
	}
	n.repo.saveDatabase(t)
	backUpFiles()
	archiveHeal := n.forkHere(t, 32, "")
	must(t, n.createTable(ctx, "postgres"))
	backUpFiles()
	archiveHeal()

	all := n.repo.mustList(t).Files
	shared, ofMajority := all[0], all[1]
	p, err := n.repo.Find(ctx, ofMajority.At, nil)
	if must(t, err); p.Before.ID != shared.ID || p.After.ID != "" {
		t.Errorf("the files come from %s and %s, want only %s", p.Before.At, p.After.At, shared.At)
	}
	p, err = n.repo.Find(ctx, time.Time{}, nil)
	if must(t, err); !p.At.Equal(shared.At) {
		t.Errorf("latest is %s, want %s", p.At, shared.At)
	}
}
