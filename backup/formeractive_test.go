package backup

import (
	"context"
	"crypto/sha1"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/wait"
)

// nextCopy fills a segment, and returns the file in which pgBackRest will begin its copy. The
// archiver has archived the segments before.
func (n *activeNode) nextCopy(t *testing.T) string {
	t.Helper()
	must(t, n.step(t.Context()))
	n.fillSegment(t)
	must(t, n.step(t.Context()))
	s := backups.Branch{Timeline: 2}.SegmentAt(n.pg.Monitor.Observe(t.Context()).Position.LSN, n.size)
	n.fillSegment(t)
	data, err := os.ReadFile(n.pg.Backups.WALFile(s.Name()))
	must(t, err)
	dirs, err := filepath.Glob(filepath.Join(n.repo.Database.Path, "archive/understudy/*", s.Name()[:16]))
	must(t, err)
	return fmt.Sprintf("%s/%s-%x.zst.pgbackrest.tmp", dirs[0], s.Name(), sha1.Sum(data))
}

// The former active node hangs in the middle of a segment. It continues to write when its successor
// has archived that segment.
func TestLateWriteDoesNotReachTheArchive(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.232")
	former, err := os.Create(n.nextCopy(t))
	must(t, err)
	defer former.Close()
	n.db.Own(t, former.Name())

	must(t, n.step(t.Context()))
	_, err = former.WriteString("encrypted with another salt")
	must(t, errors.Join(err, n.repo.Database.Verify(t.Context())))
}

// The repository hangs during a hand-over. Both nodes would copy the segment when it returns.
func TestElectionEndsAHangingCopy(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.233")
	n.nextCopy(t)
	info := filepath.Join(n.repo.Database.Path, "archive/understudy/archive.info")
	must(t, errors.Join(os.Remove(info), syscall.Mkfifo(info, 0o600)))
	n.db.Own(t, info)
	ctx, cancel := context.WithTimeout(t.Context(), pushTimeout/2)
	defer cancel()
	ended := make(chan error, 1)
	go func() { ended <- n.step(ctx) }()
	var writer *os.File // it opens once pgBackRest reads
	must(t, wait.Until(ctx, 10*time.Millisecond, func() (_ bool, err error) {
		writer, err = os.OpenFile(info, os.O_WRONLY|syscall.O_NONBLOCK, 0)
		return err == nil, nil
	}))
	defer writer.Close()

	n.task.view.Leader.Epoch = 3
	n.update(t, func(*backups.State) {})
	if err := <-ended; ctx.Err() != nil {
		t.Errorf("the copy has continued after the election: %v", err)
	}
	if state, err := n.reg.Backups.Get(t.Context()); err != nil || state.Archive.Problem != "" {
		t.Errorf("got the problem %q and the error %v, want none", state.Archive.Problem, err)
	}
}
