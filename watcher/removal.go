package watcher

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

// finishEvery is the interval between searches for the votes of removed nodes.
const finishEvery = 5 * time.Second

// finishRemovals removes the vote that an interrupted "nodes remove" has left in Consul, until ctx
// ends. With that vote, the loss of one more host could cost the quorum.
func (w *watcher) finishRemovals(ctx context.Context) {
	for wait.Sleep(ctx, jitter(finishEvery)) == nil {
		w.mu.Lock()
		view, isManager := w.view, w.isManager()
		w.mu.Unlock()
		nodes := view.OverdueRemovals(time.Now())
		if !isManager || len(nodes) == 0 {
			continue
		}
		// Tombstones stay for ever, so ask the local server before Consul's leader.
		if addresses, _ := w.Raft.Addresses(ctx); len(view.StrayServers(addresses)) == 0 {
			continue
		}
		removed, err := w.Raft.RemoveDeadServers(ctx, nodes)
		if len(removed) > 0 {
			w.Logger.Info("removed the vote of a removed node from Consul", "nodes", removed)
		}
		if err != nil {
			w.Logger.Debug("cannot remove the vote of a removed node", "error", err)
		}
	}
}
