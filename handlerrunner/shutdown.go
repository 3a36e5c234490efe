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
	if r.refused = h.check(ctx, r); r.refused == nil {
		h.prepareForShutdown(ctx, r)
	}
	if err := h.submit(ctx, r); err != nil {
		h.Log.Warn("no hand-over before the shutdown", "error", err)
		return
	}
	ctx, cancel := context.WithTimeout(ctx, successorTimeout)
	defer cancel()
	for {
		l := h.view.get().Leader
		if l.Held && l.Ready && l.Node != h.Node || wait.Sleep(ctx, 20*time.Millisecond) != nil {
			return
		}
	}
}

// prepareForShutdown shortens the hand-over with a checkpoint, and waits for unsent files.
func (h *handOver) prepareForShutdown(ctx context.Context, r request) {
	ctx, cancel := context.WithTimeout(ctx, shutdownPrepareTimeout)
	defer cancel()
	if err := h.Postgres.Checkpoint(ctx); err != nil && !errors.Is(err, context.DeadlineExceeded) {
		h.Log.Warn("no checkpoint before the hand-over", "error", err)
	}
	// file-sync delays the shutdown itself until the rest is sent.
	if err := h.waitForFiles(ctx, r, 1, h.successors(r)...); err != nil {
		h.Log.Warn("handing over before all files are sent", "error", err)
	}
}

// stepDown follows a failed hand-over before a shutdown. systemd would stop the daemons at once,
// but PostgreSQL only after the application. A successor could open meanwhile.
func (h *handOver) stepDown(ctx context.Context, r request) error {
	mustStop := func() bool {
		view := h.view.get()
		mayBeReplaced := view.Sync.K > 0 || view.SyncMode() == cluster.Async && len(h.otherManagers(view)) > 0
		return mayBeReplaced && !view.Paused() && h.state.get().State == cluster.Active
	}
	if !mustStop() {
		return nil
	}
	if h.stopUnitsForShutdown(ctx, r); !mustStop() {
		return nil
	}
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
	err := h.units.stopInOrder(ctx, h.LeaderUnits, h.units.stopOne)
	if err := errors.Join(err, h.units.waitForParts(ctx, h.LeaderUnits)); err != nil {
		h.Log.Warn("handing over before the leader units have stopped; logind's InhibitDelayMaxSec limits the wait", "error", err)
	}
}
