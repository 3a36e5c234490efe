package handlerrunner

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

const (
	// stalledAfter is how long a starting server must be idle to count as stalled.
	stalledAfter = 3 * time.Second
	// idleGap is how long it may seem busy meanwhile. It looks for new WAL five times a second.
	idleGap = 2 * time.Second
	// recoveryRetry is the pause after a failed crash recovery.
	recoveryRetry = 5 * time.Second
)

// stallWatcher notices a server that has replayed all its WAL and still accepts no sessions. That
// happens after a crash during a transaction with many subtransactions; see pgrepl/stall.go. Only
// the driver calls it.
type stallWatcher struct {
	*Options
	state *stateStore
	db    *localDatabase
	task  *task

	idleAt      wal.Position
	first, last time.Time // when the server was seen idle there
}

// observe returns Observation.AwaitsWAL and Observation.NeedsRecovery.
func (s *stallWatcher) observe(now time.Time, db cluster.Database) (stalled, needsRecovery bool) {
	if s.task.isRunning(cluster.Recover) {
		s.last = time.Time{}
		return false, true
	}
	if db.IdleAt != (wal.Position{}) {
		if db.IdleAt != s.idleAt || now.Sub(s.last) > idleGap {
			s.idleAt, s.first = db.IdleAt, now
		}
		s.last = now
	}
	state := s.state.get()
	if db.Running == cluster.Yes || state.Rebuilt || now.Sub(s.last) > idleGap || s.last.Sub(s.first) < stalledAfter {
		return false, false
	}
	if state.wrote(s.Node, s.idleAt.Timeline) {
		return false, true
	}
	s.db.assumePosition(s.idleAt) // a clone must first know that there is nothing to export
	return true, false
}

// wrote reports whether node was the primary of a timeline at which its WAL ends.
func (s savedState) wrote(node string, last wal.Timeline) bool {
	return slices.Contains(s.Opened, last) || s.wasMinorityPrimary(node) && last == s.MinorityTimeline
}

// startRecovery runs crash recovery as the task. The driver starts the server afterwards.
func (s *stallWatcher) startRecovery(ctx context.Context) {
	own := s.idleAt.Timeline
	s.task.startIfDue(ctx, cluster.Recover, func(ctx context.Context) error {
		s.Log.Warn("running crash recovery: PostgreSQL waits for the end of a transaction that was open at the crash")
		if err := s.db.fence(ctx, stopTimeout); err != nil {
			return err
		}
		return s.Postgres.Recover(ctx, own)
	}, func(err error) {
		if err != nil {
			s.task.backOff(recoveryRetry)
			s.Log.Error("crash recovery failed", "error", err)
		}
	})
}
