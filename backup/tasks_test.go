package backup

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster/backups"
)

// The operator may ask for a backup because the last full one is damaged.
func TestRequestedBackupIsFull(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.1"), t.Context()
	go n.answerWAL(ctx)
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	n.repo.saveDatabase(t)
	n.task.claim = backups.Run{Requests: 1}
	_, err := n.backUpDatabase(ctx, n.repo, n.repo.mustList(t), n.task)
	must(t, err)
	if all := n.repo.mustList(t).Database.Backups; len(all) != 2 || !all[1].Full {
		t.Errorf("the backups are %+v, want two full ones", all)
	}
}
