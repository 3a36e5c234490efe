package filesync

import (
	"context"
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
	// The test runs the scans of the folder itself.
	config, dir := a.opts.Folders[0], a.path(".")
	a.opts.Folders = nil
	st.activate("a", 1)
	a.run()
	inSync(t, 1, a)
	ctx, cancel := context.WithCancel(t.Context())
	s := &session{folder: newFolder(a.engine, config), ctx: ctx}
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	must(t, s.open())
	t.Cleanup(s.index.close)
	running.Go(func() { _ = s.watcher.run(ctx) })
	must(t, s.firstScan())
	running.Go(func() { _ = s.scanChanges(false) })

	var moves atomic.Int32
	var rests atomic.Bool
	move := func() error {
		n := moves.Add(1)
		err := os.Rename(fmt.Sprint(dir, "/", n-1), fmt.Sprint(dir, "/", n))
		s.watcher.drain()
		if err != nil {
			return err
		}
		return s.small.flush(ctx)
	}
	must(t, move())
	running.Go(func() {
		err := s.large.run(ctx, 0, func(names map[string]scanFlags) error {
			if !rests.Load() {
				if err := move(); err != nil {
					return err
				}
			}
			return s.scanQueued(names, true)
		})
		if ctx.Err() == nil {
			t.Error(err)
			cancel()
		}
	})

	must(t, s.confirmEarly())
	must(t, s.judgeRemovals(ctx, s.unjudged()))
	if s.entry("0").State != replica.Removing {
		t.Fatalf("after %d moves, the removal is confirmed, but no new name is read", moves.Load())
	}
	rests.Store(true)
	eventually(t, "the removal is confirmed", func() bool {
		must(t, s.judgeRemovals(ctx, s.unjudged()))
		return s.entry("0").State == replica.Deleted
	})
	if name := fmt.Sprint(moves.Load()); s.entry(name).State != replica.Present {
		t.Errorf("the index lacks the new name %s", name)
	}
}
