package filesync

import (
	"context"
	"fmt"
	"os"
	"sync"
	"testing"
)

// A full scan opens a directory, and the application renames it. The scan of the new name may
// overtake the full scan, which must not give the watch its old name back.
func TestAWaitCoversADirectoryThatWasRenamedDuringAFullScan(t *testing.T) {
	_, a, b := pair(t)
	a.write("0/upload", "")
	a.sendTo(b)
	s, _ := a.engine.folders[0].state()
	for i := range 50 {
		from, to := fmt.Sprint(i), fmt.Sprint(i+1)
		root, err := s.openRoot()
		must(t, err)
		ctx, stop := context.WithCancel(t.Context())
		var started, scans sync.WaitGroup
		for range 64 { // so many that they delay each other
			started.Add(1)
			scans.Go(func() {
				full := scan{session: s, root: root}
				for started.Done(); ctx.Err() == nil; {
					if _, err := full.list(from); err != nil {
						return
					}
				}
			})
		}
		started.Wait()
		must(t, os.Rename(a.path(from), a.path(to)))
		stop()
		must(t, s.flush(t.Context()))
		scans.Wait()
		root.Close()
		must(t, s.flush(t.Context()))
		a.write(to+"/upload", to)
		a.sendTo(b)
		if got := b.read(to + "/upload"); got != to {
			t.Fatalf("after the wait, b has %q in place of %q", got, to)
		}
	}
}
