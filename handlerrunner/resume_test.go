package handlerrunner

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/statefile"
)

// silentLocks never answers.
type silentLocks struct{ Locks }

func (silentLocks) Adopt(ctx context.Context, _ cluster.Epoch, _ time.Duration) (Lease, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

type noJournal struct{}

func (noJournal) Write(string, cluster.Epoch, string, any) {}

// A handler that was killed while active waits only briefly to learn whether it still is, because
// PostgreSQL may be open without a lease.
func TestResumeDoesNotWaitForSilentConsul(t *testing.T) {
	file := filepath.Join(t.TempDir(), "state.json")
	if err := statefile.Write(file, savedState{State: cluster.Active, LockEpoch: 3}); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		h, err := New(Options{Node: "a", StateFile: file, Locks: silentLocks{}, Journal: noJournal{}, SetDeadman: func(time.Time) {}, Log: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		h.resume(t.Context())
		if took := time.Since(began); took != leaseTTL {
			t.Errorf("gave up after %s, want %s", took, leaseTTL)
		}
		if d := h.state.get(); d.State != cluster.Fenced {
			t.Errorf("the state is %s, want fenced", d.State)
		}
	})
}

// silentLease can be renewed but not released.
type silentLease struct{ scriptedLease }

func (*silentLease) Release(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// An unanswered release blocks the driver no longer than the session can live.
func TestLeaseEndsWithoutAnAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, _ := startKeeper(&silentLease{scriptedLease{renew: func(context.Context) error { return nil }}}, time.Now())
		began := time.Now()
		x.release(t.Context())
		if took := time.Since(began); took != 2*leaseTTL {
			t.Errorf("took %s, want %s", took, 2*leaseTTL)
		}
	})
}

// If Consul was silent until the lease ended, the session is about to expire, so the release gives
// up sooner.
func TestLeaseEndsWhileConsulIsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, woken := startKeeper(&silentLease{scriptedLease{renew: func(context.Context) error { return errors.New("no leader") }}}, time.Now())
		<-woken
		began := time.Now()
		x.release(t.Context())
		if took := time.Since(began); took != leaseTTL/2 {
			t.Errorf("took %s, want %s", took, leaseTTL/2)
		}
	})
}

// A promise that could not be saved is not given on a second request either.
func TestPromiseIsSavedBeforeItIsGiven(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "state")
	h, err := New(Options{Node: "a", StateFile: filepath.Join(dir, "a.json"), Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	write(t, dir, "a file where the folder should be")
	for range 2 {
		if e, err := h.state.promise(7, 1); err == nil {
			t.Errorf("promised epoch %d although the state could not be saved", e)
		}
	}
	if err := os.Remove(dir); err != nil {
		t.Fatal(err)
	}
	if e, err := h.state.promise(7, 1); e != 7 || err != nil {
		t.Errorf("promised epoch %d, %v, want 7", e, err)
	}
	again, err := New(Options{Node: "a", StateFile: h.StateFile, Log: h.Log})
	if err != nil {
		t.Fatal(err)
	}
	if got := again.state.get().Promise; got != 7 {
		t.Errorf("the next run knows of epoch %d, want 7", got)
	}
}

type silentStore struct{ Store }

func (silentStore) Watch(ctx context.Context, _ func(cluster.View, bool)) error {
	<-ctx.Done()
	return nil
}

// A handler-runner that cannot listen exits before its first round. The deadline of the former
// process must stand, so that consul-watcher fences the node.
func TestSwitchStaysIfTheDriverEndsBeforeItsFirstRound(t *testing.T) {
	file := filepath.Join(t.TempDir(), "state.json")
	if err := statefile.Write(file, savedState{State: cluster.Active, LockEpoch: 3}); err != nil {
		t.Fatal(err)
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	h, err := New(Options{Node: "a", StateFile: file, Locks: silentLocks{}, Store: silentStore{}, Journal: noJournal{},
		SetDeadman: func(until time.Time) { t.Errorf("the switch is set to %v", until) }, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	if err := h.Run(ended); err != nil {
		t.Fatal(err)
	}
}

// The leader units must not run beside a successor for the time that the driver had to stop them.
func TestSwitchFiresIfTheDriverEndsInItsFence(t *testing.T) {
	var deadline time.Time
	h, err := New(Options{Node: "a", Kind: cluster.Runner, StateFile: filepath.Join(t.TempDir(), "state.json"),
		SetDeadman: func(until time.Time) { deadline = until }, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	h.actOn(ended, cluster.Decision{To: cluster.Fenced, Do: []cluster.Action{cluster.Fence, cluster.StopLeaderUnits}}, cluster.Observation{})
	if deadline.IsZero() || deadline.After(time.Now()) {
		t.Errorf("the switch fires in %s, want now", time.Until(deadline))
	}
}
