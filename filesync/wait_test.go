package filesync

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/internal/wait"
)

// stall keeps a peer from fetching data until resume is called. Announcements still flow.
func (s *testNode) stall(peer *testNode) (resume func()) {
	serving := s.engine.network.all()[peer.name].link.Load().serving["data"]
	for range serveParallel {
		serving <- struct{}{}
	}
	return func() {
		for range serveParallel {
			<-serving
		}
	}
}

func linkAndRemove(from, to string) error { return errors.Join(os.Link(from, to), os.Remove(from)) }

func copyAndRemove(from, to string) error {
	data, err := os.ReadFile(from)
	return errors.Join(err, os.WriteFile(to, data, 0o644), os.Remove(from))
}

// waitForUpload waits as an application does.
func (s *testNode) waitForUpload() error {
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	return s.engine.Wait(ctx, cluster.FilesWait{Count: 1, Strict: true})
}

func TestWaitFollowsDataThatMoves(t *testing.T) {
	type move func(from, to string) error
	for name, moves := range map[string][]move{
		"link":        {linkAndRemove},
		"copy":        {copyAndRemove},
		"two renames": {os.Rename, os.Rename},
		"four moves":  {linkAndRemove, os.Rename, copyAndRemove, os.Rename},
	} {
		t.Run(name, func(t *testing.T) {
			_, a, b := pair(t)
			resume := a.stall(b)
			a.write("0", "data")
			done := make(chan error, 1)
			go func() { done <- a.waitForUpload() }()
			for i := 0; i <= len(moves) && len(done) == 0; i++ {
				if i > 0 {
					must(t, moves[i-1](a.path(fmt.Sprint(i-1)), a.path(fmt.Sprint(i))))
				}
				eventually(t, "a knows only the new name", func() bool {
					f := a.engine.folders[0]
					return f.entry(fmt.Sprint(i)).State == replica.Present && f.entry(fmt.Sprint(i-1)).State != replica.Removing
				})
				time.Sleep(200 * time.Millisecond) // for the wait to notice
			}
			if len(done) > 0 {
				t.Errorf("the wait has ended, and b has %v", b.contents())
			}
			resume()
			must(t, <-done)
			if b.read(fmt.Sprint(len(moves))) != "data" {
				t.Errorf("after the wait b has %v", b.contents())
			}
		})
	}
}

// Each mail is gone before a standby can fetch it, so every round of a wait misses some.
func TestWaitEndsWhileAQueueIsBusy(t *testing.T) {
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	a.opts.Folders[0].AllowMassRemoval = true
	st.activate("a", 1)
	a.run()
	b.run()
	inSync(t, 1, a, b)
	var queue sync.WaitGroup
	t.Cleanup(queue.Wait)
	queue.Go(func() {
		for n := 0; wait.Sleep(t.Context(), 5*time.Millisecond) == nil; n++ {
			temp := a.path(fmt.Sprint("tmp", n))
			_ = os.WriteFile(temp, []byte(temp), 0o644)
			_ = linkAndRemove(temp, a.path(fmt.Sprint("new", n)))
			_ = os.Remove(a.path(fmt.Sprint("new", n-5)))
		}
	})
	eventually(t, "the queue runs", func() bool { return a.engine.vanished() > 100 })
	for i := range 3 {
		name, began := fmt.Sprint("upload", i), time.Now()
		a.write(name, name)
		must(t, a.waitForUpload())
		if t.Logf("the wait takes %s", time.Since(began)); b.read(name) != name {
			t.Errorf("b lacks %s", name)
		}
	}
}

// The kernel reports only the new name, because the directory has no watch before its scan.
func TestWaitFollowsDataOutOfANewDirectory(t *testing.T) {
	for name, move := range map[string]func(from, to string) error{"rename": os.Rename, "link": linkAndRemove} {
		t.Run(name, func(t *testing.T) {
			_, a, b := pair(t)
			s, _ := a.engine.folders[0].state()
			s.writing.Lock() // no scan begins
			resume := sync.OnceFunc(s.writing.Unlock)
			defer resume()
			a.write("new/file", "data")
			done := make(chan error, 1)
			go func() { done <- a.waitForUpload() }()
			q := &s.small
			must(t, q.waitFor(t.Context(), func() bool { return q.wanted > q.done }))
			must(t, move(a.path("new/file"), a.path("moved")))
			resume()
			must(t, <-done)
			if b.read("moved") != "data" {
				t.Errorf("after the wait b has %v", b.contents())
			}
		})
	}
}

// Anybody may call /files/wait, and nobody reads this error. A description would walk through all
// differences while it holds the folder's lock.
func TestAnApplicationsWaitDoesNotDescribeTheLag(t *testing.T) {
	_, a, b := pair(t)
	defer a.stall(b)()
	a.write("x", "new")
	eventually(t, "a knows x", func() bool { return a.engine.folders[0].entry("x").State == replica.Present })
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for strict, want := range map[bool]bool{false: true, true: false} {
		err := a.engine.waitForPeers(ended, cluster.FilesWait{Count: 1, Strict: strict}, a.engine.folders, backlog{})
		if !errors.Is(err, context.Canceled) || strings.Contains(err.Error(), "b lacks") != want {
			t.Errorf("strict %t: got %v", strict, err)
		}
	}
}

// In a cache, some name has just been removed again at any moment.
func TestAWaitIgnoresTheNextRemovalOfAName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &folder{engine: &Engine{}, replica: replica.New(replica.Config{Node: "a"})}
		f.replica.SetActive("a")
		put := func(name string, states ...replica.State) {
			for _, state := range states {
				f.update(func(r *replica.Replica) { r.Put(&replica.Entry{Name: name, State: state}, time.Now()) })
				synctest.Wait()
			}
		}
		put("x", replica.Present, replica.Removing)
		put("y", replica.Present, replica.Removing)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		unjudged, done := f.unjudged(), make(chan error)
		go func() { done <- f.waitUntilJudged(ctx, unjudged) }()
		put("y", replica.Deleted, replica.Present, replica.Removing)
		put("x", replica.Deleted)
		must(t, <-done)
	})
}
