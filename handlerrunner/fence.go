package handlerrunner

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// fenceTimeout bounds the fast shutdown of a node that has lost its lease. It is short, because the
// shutdown waits for standbys that may be unreachable.
const fenceTimeout = time.Second

// fencesNode reports whether a decision stops PostgreSQL and the leader units. The dead man's
// switch does the same. It stays armed until both have stopped, because this process may die first.
func fencesNode(d cluster.Decision) bool {
	return slices.Contains(d.Do, cluster.Fence) &&
		(slices.Contains(d.Do, cluster.StopLeaderUnits) || slices.Contains(d.Do, cluster.StopAllUnits))
}

// setDeadman sets the dead man's switch for a round that carries out d.
func (h *Handler) setDeadman(from cluster.State, d cluster.Decision) {
	switch {
	case fencesNode(d):
		h.lease.extendForFence(fenceTimeout + observeTimeout) // the shutdown, and a kill after it
	case d.To == cluster.Promoting, d.To == cluster.Active: // the lease sets it
	case d.To == cluster.ActiveMinority:
		h.minority.renewDeadman()
	case d.To != from, d.To == cluster.Fenced, d.To == cluster.Failed, d.To == cluster.Leaving:
		// In these states, an interrupted fence may have left it armed.
		h.lease.disarmDeadman()
	}
}

// fence stops PostgreSQL. The leader units normally stop after it, by an action of their own. But a
// server whose disk hangs outlives SIGKILL, and a successor starts those units meanwhile. So their
// stop begins when the server is killed, or the fence fails. The driver does not wait for it.
func (h *Handler) fence(ctx context.Context) error {
	timeout := fenceTimeout
	if h.db.silent { // after a thaw, it would answer reads before it begins a fast shutdown
		timeout = 0
	}
	stopLeaderUnits := sync.OnceFunc(func() {
		h.background.Go(func() {
			ctx, cancel := context.WithTimeout(h.background.ctx, actionTimeout)
			defer cancel()
			if err := h.units.stop(ctx, h.LeaderUnits); err != nil {
				h.Log.Warn("leader units not stopped during the fence", "error", err)
			}
		})
	})
	err := h.db.fenceWith(ctx, timeout, stopLeaderUnits)
	if err != nil {
		stopLeaderUnits()
	}
	return err
}
