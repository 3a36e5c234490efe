package deadman_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/node/deadman"
)

// watched runs Watch until the test ends, and reports each call of act with its number.
func watched(t *testing.T, s deadman.Switch, grace time.Duration, fails int) <-chan time.Time {
	t.Helper()
	ctx, stop := context.WithCancel(context.Background())
	calls, done := make(chan time.Time, 100), make(chan struct{})
	go func() {
		defer close(done)
		s.Watch(ctx, grace, func(context.Context) error {
			calls <- time.Now()
			if fails--; fails >= 0 {
				return errors.New("not yet")
			}
			return nil
		})
	}()
	t.Cleanup(func() { stop(); <-done })
	return calls
}

func newSwitch(t *testing.T) deadman.Switch {
	return deadman.Switch(filepath.Join(t.TempDir(), "switch"))
}

func TestActsWhenNotArmedAgain(t *testing.T) {
	s := newSwitch(t)
	began := time.Now()
	until := began.Add(200 * time.Millisecond)
	if err := s.Arm(until); err != nil {
		t.Fatal(err)
	}
	until = until.Add(-time.Since(began)) // a delay in Arm makes the deadline earlier; see ToBootTime
	const grace = 100 * time.Millisecond
	calls := watched(t, s, grace, 2)
	for range 3 { // two fail
		if at := <-calls; at.Before(until.Add(grace)) {
			t.Errorf("acted %s too early", until.Add(grace).Sub(at))
		}
	}
	quiet(t, calls)
}

func TestDoesNotActBeforeTheDeadlineOrWhenDisarmed(t *testing.T) {
	s := newSwitch(t)
	calls := watched(t, s, 0, 0)
	for range 20 {
		if err := s.Arm(time.Now().Add(10 * time.Second)); err != nil {
			t.Fatal(err)
		}
	}
	quiet(t, calls)
	for range 2 {
		if err := s.Disarm(); err != nil {
			t.Fatal(err)
		}
	}
	quiet(t, calls)
	if err := s.Arm(time.Now()); err != nil {
		t.Fatal(err)
	}
	<-calls
}

// quiet asserts that act is not called for several rounds of Watch.
func quiet(t *testing.T, calls <-chan time.Time) {
	t.Helper()
	select {
	case <-calls:
		t.Error("the switch fired although it was armed in time or released")
	case <-time.After(300 * time.Millisecond):
	}
}

// Other programs share /run, and can use up its blocks and its inodes.
func TestWorksOnAFullFileSystem(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	s := newSwitch(t)
	dir := filepath.Dir(string(s))
	must(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=256k,nr_inodes=16"))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	must(t, s.Reserve())
	for round := range 2 {
		for i := range 16 {
			_ = os.WriteFile(filepath.Join(dir, fmt.Sprint(round, "-", i)), make([]byte, 256<<10), 0o600)
		}
		var last time.Duration
		for _, d := range []time.Duration{time.Minute, time.Hour} {
			must(t, s.Arm(time.Now().Add(d)))
			must(t, s.Reserve()) // as after a restart
			until, armed, err := s.Deadline()
			if err != nil || !armed || until < last+time.Minute/2 {
				t.Fatalf("deadline %s after %s, armed %t: %v", until, last, armed, err)
			}
			last = until
		}
		must(t, s.Disarm())
		must(t, s.Reserve())
		// A watcher of the former version takes any file for an armed switch.
		if _, err := os.Stat(string(s)); !errors.Is(err, os.ErrNotExist) {
			t.Fatalf("the file of a released switch: %v", err)
		}
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
