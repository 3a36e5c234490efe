package backup

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The base backup fits, but the database has grown since.
func TestReplayStopsBeforeTheDiskIsFull(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return
	}
	n, ctx := newActiveNode(t, "127.71.4.187"), t.Context()
	n.backUpTable(t)
	for _, name := range []string{"a", "b", "c", "d", "e", "f"} { // 7 MB each, with little WAL
		n.execute(t, "create database "+name+" strategy file_copy")
	}
	n.archiveAll(t)
	p, err := n.repo.Find(ctx, time.Now(), nil)
	must(t, err)
	disk := pgtest.Dir(t)
	must(t, syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=310m,mode=755"))
	defer syscall.Unmount(disk, syscall.MNT_DETACH)

	var hasReplayed bool
	_, _, err = p.RestoreDatabase(ctx, n.pg, filepath.Join(disk, "restored"), 1000, func(text string) {
		hasReplayed = hasReplayed || strings.HasPrefix(text, "replaying")
	})
	if !hasReplayed || !errors.Is(err, pgrepl.ErrNoSpace) {
		t.Errorf("got %v, want ErrNoSpace during the replay; replay has begun: %t", err, hasReplayed)
	}
}
