package handlerrunner

import (
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// standbyProgress keeps this node's cluster.Progress, for a promotion that waits for it.
type standbyProgress struct {
	db   *localDatabase
	task *task

	receiving wal.LSN // at the last observation; only the driver uses it

	mu       sync.Mutex
	progress cluster.Progress
}

func (s *standbyProgress) observe(o cluster.Observation) {
	// Replay stands still while the fork's segment comes again, once for each timeline.
	if db := s.db.cached(); db.Streaming && db.Receiving != s.receiving {
		s.receiving = db.Receiving
		defer s.recordAdvance()
	}
	s.update(func(p cluster.Progress, now time.Time) cluster.Progress {
		return p.Observed(now, o).Advanced(s.db.replay.lastAdvance())
	})
}

func (s *standbyProgress) recordAttempt() { s.update(cluster.Progress.Attempted) }
func (s *standbyProgress) recordAdvance() { s.update(cluster.Progress.Advanced) }

func (s *standbyProgress) update(next func(cluster.Progress, time.Time) cluster.Progress) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.progress = next(s.progress, time.Now())
}

// epoch returns the epoch whose active node should keep waiting for this node, or zero.
func (s *standbyProgress) epoch(options cluster.Options) cluster.Epoch {
	attempting := s.task.isRunning(cluster.Rejoin) || s.task.isRunning(cluster.Claim)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.progress.Continues(time.Now(), attempting, options) {
		return 0
	}
	return s.progress.Epoch
}
