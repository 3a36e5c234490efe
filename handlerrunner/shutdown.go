package handlerrunner

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// beforeShutdown hands over to the best standby in the few seconds that logind allows.
func (h *handOver) beforeShutdown(ctx context.Context) {
	deadline, known := ctx.Deadline()
	if !known {
		deadline = time.Now().Add(defaultShutdownDelay)
	}
	r := request{why: "the host of " + h.Node + " is shutting down", stoppedBy: deadline.Add(-shutdownReserve)}
	if err := h.check(ctx, r); err != nil {
		h.Log.Warn("cannot hand over before the shutdown", "error", err)
		h.askToStepDown(ctx, r)
		return
	}
	prepare, cancel := context.WithTimeout(ctx, shutdownPrepareTimeout)
	defer cancel()
	if err := h.Postgres.Checkpoint(prepare); err != nil && !errors.Is(err, context.DeadlineExceeded) {
		h.Log.Warn("no checkpoint before the hand-over", "error", err)
	}
	// file-sync delays the shutdown itself until the rest is sent.
	if err := h.waitForFiles(prepare, r, 1, h.successors(r)...); err != nil {
		h.Log.Warn("handing over before all files are sent", "error", err)
	}
	if err := h.submit(ctx, r); err != nil {
		h.Log.Warn("hand-over before the shutdown failed", "error", err)
		h.askToStepDown(ctx, r)
		return
	}
	ctx, cancel = context.WithTimeout(ctx, successorTimeout)
	defer cancel()
	for {
		l := h.view.get().Leader
		if l.Held && l.Ready && l.Node != h.Node || wait.Sleep(ctx, 20*time.Millisecond) != nil {
			return
		}
	}
}

// askToStepDown stops the active node without a hand-over, if another node could be elected.
// systemd would stop the daemons at once, but PostgreSQL only after the application. A successor
// could open meanwhile.
func (h *handOver) askToStepDown(ctx context.Context, r request) {
	view := h.view.get()
	if view.Paused() || len(h.otherManagers(view)) == 0 || view.Sync.K == 0 && view.SyncMode() != cluster.Async {
		return
	}
	r.stepDown = true
	if err := h.submit(ctx, r); err != nil {
		h.Log.Warn("PostgreSQL was not stopped before the shutdown", "error", err)
	}
}

// stepDown runs in the driver. An ordinary election follows.
func (h *handOver) stepDown(ctx context.Context, r request) error {
	if h.state.get().State != cluster.Active {
		return nil // the failed hand-over has got that far
	}
	h.stopUnitsForShutdown(ctx, r)
	if err := h.db.fence(ctx, stopTimeout); err != nil {
		return err
	}
	h.lease.release(ctx)
	return nil
}

// stopUnitsForShutdown leaves a slow unit to systemd, as a failover would.
func (h *handOver) stopUnitsForShutdown(ctx context.Context, r request) {
	ctx, cancel := context.WithTimeout(ctx, r.stepTimeout())
	defer cancel()
	if err := h.units.stop(ctx, h.LeaderUnits); err != nil {
		h.Log.Warn("handing over before the leader units have stopped; InhibitDelayMaxSec in logind.conf limits the wait", "error", err)
	}
}
