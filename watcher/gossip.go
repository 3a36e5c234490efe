package watcher

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
	"github.com/understudy-ha/understudy/internal/wait"
)

// rejoinEvery is the interval between searches for lost members, before check_ttl_multiplier.
const rejoinEvery = 2 * time.Second

// rejoin joins the voters that answer probes, but that Consul's gossip has lost. After a partition
// heals, gossip alone may take half a minute to bring their servers back. It never does if the
// agents have restarted during the partition, because each side has then forgotten the other.
//
// A refusal counts as an answer. A voter that was down while this node joined refuses it, until it
// has read the members from Consul. It may know no other agent that still runs.
func (w *watcher) rejoin(ctx context.Context) {
	running, err := w.Gossip.Running(ctx)
	if err != nil {
		w.Logger.Debug("cannot ask the local Consul agent for its members", "error", err)
		return
	}
	for _, n := range w.probedAs(time.Now(), connectivity.ProbeAnswered, connectivity.ProbeUnknown) {
		if slices.Contains(running, n.Name) {
			continue
		}
		if err := w.Gossip.Join(ctx, n.Address); err != nil {
			w.Logger.Debug("a voter answers, but its Consul agent does not", "peer", n.Name, "error", err)
			continue
		}
		w.Logger.Info("rejoined a voter to Consul's gossip", "peer", n.Name, "address", n.Address)
	}
}

// answering returns the other voters that answered their latest probe recently.
func (w *watcher) answering(now time.Time) []cluster.Node {
	return w.probedAs(now, connectivity.ProbeAnswered)
}

// probedAs returns the other voters whose latest probe is recent, and has one of these results.
func (w *watcher) probedAs(now time.Time, results ...connectivity.ProbeResult) (nodes []cluster.Node) {
	w.mu.Lock()
	defer w.mu.Unlock()
	fresh := w.members.Options.Stretch(freshFor)
	for _, n := range w.members.Voters {
		c := w.contacts[n.Name]
		if n.Name != w.Node && slices.Contains(results, c.Result) && now.Sub(c.At) <= fresh {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// gossip rejoins lost members periodically, until ctx ends.
func (w *watcher) gossip(ctx context.Context) {
	for ctx.Err() == nil {
		_ = wait.Sleep(ctx, jitter(w.stretch(rejoinEvery)))
		limit, cancel := context.WithTimeout(ctx, w.stretch(rejoinEvery))
		w.rejoin(limit)
		cancel()
	}
}
