package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

// replayHangsAfter is how long replay may stand still without a visible cause.
const replayHangsAfter = time.Minute

var errTimedOut = errors.New("timed out")

// replayProgress distinguishes a slow standby from a stuck one.
type replayProgress struct {
	mu       sync.Mutex
	lsn      wal.LSN
	files    uint32 // the last cluster.Database.StartupFiles
	advanced time.Time
	keptUp   time.Time // when replay last advanced, was blocked, or had no streamed WAL left
	hung     bool
}

// observe reports whether replay has advanced since the last observation. The reset of unlogged
// relations, with which a promotion ends, restarts the time of withTimeout too.
func (r *replayProgress) observe(db cluster.Database) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	advanced := db.Replayed > r.lsn
	if advanced {
		r.advanced = time.Now()
	}
	hasReplayedAll := db.Position.LSN > 0 && db.Replayed >= db.Position.LSN // zero is unknown
	switch {
	case advanced, db.Primary == cluster.Yes, hasReplayedAll, db.ReplayBlocked:
		r.keptUp, r.hung = time.Now(), false
	case !db.Streaming: // the rest may be a torn record; a hang stays known for the election
		r.keptUp = time.Now()
	case time.Since(r.keptUp) > replayHangsAfter:
		r.hung = true
	}
	if db.StartupFiles != 0 && db.StartupFiles != r.files {
		r.files, r.advanced = db.StartupFiles, time.Now()
	}
	// A server that crashes while it starts replays the same WAL again. That is no progress.
	if advanced || db.Running == cluster.Yes {
		r.lsn = db.Replayed
	}
	return advanced
}

// hangs reports whether the standby receives WAL and replays none, although neither a query nor a
// pause blocks it. It still confirms commits, but its promotion would not end.
func (r *replayProgress) hangs() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.hung
}

func (r *replayProgress) lastAdvance() time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.advanced
}

// reset forgets the progress after the data directory was rebuilt.
func (r *replayProgress) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lsn = 0
}

// restartTimeout restarts the time of withTimeout, although replay has not advanced.
func (r *replayProgress) restartTimeout() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.advanced = time.Now()
}

// withTimeout is like context.WithTimeout, but the time starts again whenever replay advances.
// After the timeout, context.Cause wraps errTimedOut.
func (r *replayProgress) withTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		defer cancel(fmt.Errorf("%w after %s without progress", errTimedOut, timeout))
		for left := timeout; left > 0 && wait.Sleep(ctx, left) == nil; {
			r.mu.Lock()
			left = timeout - time.Since(r.advanced)
			r.mu.Unlock()
		}
	}()
	return ctx, func() { cancel(nil) }
}

// withCause adds to an error why ctx has ended, if ctx.Err does not say so.
func withCause(ctx context.Context, err error) error {
	cause := context.Cause(ctx)
	if err == nil || cause == nil || errors.Is(err, cause) || errors.Is(cause, ctx.Err()) {
		return err
	}
	return fmt.Errorf("%w: %w", cause, err)
}
