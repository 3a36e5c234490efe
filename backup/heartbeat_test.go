package backup

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// b claims a task while its clock is a day ahead, and dies.
func TestRunOfADeadNodeEndsWhateverItsDate(t *testing.T) {
	t.Parallel()
	r := &runner{self: "a", reg: registrytest.Start(t, "127.71.5.97").Client()}
	_, err := r.reg.Backups.Update(t.Context(), func(s *backups.State) {
		s.Change(backups.Files, func(run *backups.Run) { run.Node, run.Seen = "b", time.Now().Add(day) })
	})
	must(t, err)
	for _, after := range []time.Duration{0, backups.SilentAfter / 2, backups.SilentAfter} {
		now := time.Now().Add(after)
		state, err := r.updateState(t.Context(), now, func(*backups.State) {})
		must(t, err)
		if got := state.Runs[backups.Files].IsRunning(now); got != (after < backups.SilentAfter) {
			t.Errorf("after %s, running is %t", after, got)
		}
	}
}

// The application starts again, so the backup may miss files. A restore would take it for complete.
func TestACanceledRestoreEndsItsBackupOfFiles(t *testing.T) {
	t.Parallel()
	r := &runner{self: "a", reg: registrytest.Start(t, "127.71.5.98").Client()}
	r.seen.Store(&sight{})
	began := cluster.View{Info: &cluster.Info{Restore: &cluster.Restore{Step: cluster.RestoreStopping}}}
	var progress atomic.Value
	progress.Store("")
	ctx, cancel := context.WithTimeout(t.Context(), 10*tick)
	defer cancel()
	claim := backups.Run{Seen: time.Now().Add(day)} // it does not expire
	if err := r.heartbeat(ctx, backups.Files, began, claim, &progress); !errors.Is(err, errInterrupted) {
		t.Errorf("the run has continued: %v", err)
	}
}
