package filesync

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// While other large files keep the scan busy, each new name is gone again when its turn comes.
func TestALargeFileKeepsItsOldNameUntilANewOneIsRead(t *testing.T) {
	st, nodes := newTestNodes(t, "a")
	a := nodes[0]
	a.write("0", strings.Repeat("x", largeFile))
	dir := a.path(".")
	var moves atomic.Int32
	var rests atomic.Bool
	s := scanBehindChanges(t, st, a, func() error {
		if rests.Load() {
			return nil
		}
		n := moves.Add(1)
		return os.Rename(fmt.Sprint(dir, "/", n-1), fmt.Sprint(dir, "/", n))
	})

	must(t, s.confirmEarly())
	must(t, s.judgeRemovals(s.ctx, s.unjudged()))
	if s.entry("0").State != replica.Removing {
		t.Fatalf("after %d moves, the removal is confirmed, but no new name is read", moves.Load())
	}
	rests.Store(true)
	eventually(t, "the removal is confirmed", func() bool {
		must(t, s.judgeRemovals(s.ctx, s.unjudged()))
		return s.entry("0").State == replica.Deleted
	})
	if name := fmt.Sprint(moves.Load()); s.entry(name).State != replica.Present {
		t.Errorf("the index lacks the new name %s", name)
	}
}

// A file that gets new hard links all the time is always unread under one of its names.
func TestARemovedHardLinkDoesNotWaitForNewOnes(t *testing.T) {
	st, nodes := newTestNodes(t, "a")
	a := nodes[0]
	a.write("kept", strings.Repeat("x", largeFile))
	dir, n := a.path("."), 0
	must(t, os.Link(dir+"/kept", dir+"/0"))
	s := scanBehindChanges(t, st, a, func() error {
		n++
		return errors.Join(os.Link(dir+"/kept", fmt.Sprint(dir, "/", n)), os.Remove(fmt.Sprint(dir, "/", n-1)))
	})

	must(t, s.judgeRemovals(s.ctx, s.unjudged()))
	if s.entry("0").State != replica.Deleted {
		t.Error("the removal waits, although the index has another name of that file")
	}
}

// scanBehindChanges returns a session on the folder of a, which becomes active. It calls change
// once, and again before each scan of large files. The test judges the removals itself.
func scanBehindChanges(t *testing.T, st *store, a *testNode, change func() error) *session {
	config := a.opts.Folders[0]
	a.opts.Folders = nil
	st.activate("a", 1)
	a.run()
	inSync(t, 1, a)
	ctx, cancel := context.WithCancel(t.Context())
	s := &session{folder: newFolder(a.engine, config), ctx: ctx}
	t.Cleanup(cancel)
	must(t, s.open())
	t.Cleanup(s.index.close)
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = s.watcher.run(ctx) })
	must(t, s.firstScan())
	running.Go(func() { _ = s.scanChanges(false) })

	queueChange := func() error {
		if err := change(); err != nil {
			return err
		}
		s.watcher.drain()
		return s.small.flush(ctx)
	}
	must(t, queueChange())
	running.Go(func() {
		err := s.large.run(ctx, 0, func(names map[string]scanFlags) error {
			if err := queueChange(); err != nil {
				return err
			}
			return s.scanQueued(names, true)
		})
		if ctx.Err() == nil {
			t.Error(err)
			cancel()
		}
	})
	return s
}
