package watcher

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
)

const (
	transferTimeout = 5 * time.Second  // for one transfer
	firstBackoff    = 10 * time.Second // after the first transfer, doubled after each
	maxBackoff      = 5 * time.Minute
)

// moves records the recent transfers of the Raft leader.
type moves struct {
	last  time.Time
	to    string
	count int // since the back-off was last reset
}

// leadership is the input of the decision to move the Raft leader.
type leadership struct {
	isLeader  bool      // the local Consul server is the Raft leader
	active    bool      // this node is active and open to clients
	standby   bool      // this node is a manager, and another one is active and open
	since     time.Time // when the Raft leader or the active node last changed
	others    []string  // managers that answer, sorted
	witnesses []string  // that answer, sorted
	moves     moves
}

// target returns the voter to move the Raft leader to, or "" to leave it.
//
// If the active node were also Consul's leader, its death would need a Raft election before the
// lock is freed, which costs seconds. But a transfer also leaves Consul briefly without a leader.
// So it waits until nothing has changed for calm, backs off if it does not help, and tries the
// voters in turn.
//
// A witness comes first, and a standby yields to it too. When the only standby dies, writes wait
// until the sync set has shrunk, and that needs Consul. Nothing waits for a witness.
func (l leadership) target(now time.Time, calm time.Duration) string {
	var targets []string
	switch {
	case l.active:
		targets = slices.Concat(l.witnesses, l.others)
	case l.standby:
		targets = l.witnesses
	}
	if !l.isLeader || len(targets) == 0 || now.Sub(l.since) < calm {
		return ""
	}
	if l.moves.count > 0 && now.Sub(l.moves.last) < backoff(l.moves.count) {
		return ""
	}
	return targets[(slices.Index(targets, l.moves.to)+1)%len(targets)]
}

// backoff returns the delay after count transfers.
func backoff(count int) time.Duration {
	d := firstBackoff
	for ; count > 1 && d < maxBackoff; count-- {
		d *= 2
	}
	return min(d, maxBackoff)
}

// next records the start of a transfer. A long time without one resets the back-off.
func (m moves) next(now time.Time, to string) moves {
	if now.Sub(m.last) > 2*maxBackoff {
		m.count = 0
	}
	return moves{last: now, to: to, count: m.count + 1}
}

// planTransfer returns the voter to move the Raft leader to now, or "". It records the transfer.
func (w *watcher) planTransfer(now time.Time) (to string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	o := w.members.Options
	l := leadership{
		isLeader: w.raft.has == cluster.Yes && w.raft.node == w.Node && now.Sub(w.raft.at) <= o.Stretch(freshFor),
		active:   w.active.self,
		standby:  w.active.peer,
		since:    latest(w.raft.from, w.active.from),
		moves:    w.moves,
	}
	for _, n := range w.members.Voters {
		contact := w.contacts[n.Name]
		switch {
		case n.Name == w.Node || contact.Result != connectivity.ProbeAnswered || now.Sub(contact.At) > o.Stretch(freshFor):
		case n.Kind == cluster.Witness:
			l.witnesses = append(l.witnesses, n.Name)
		default:
			l.others = append(l.others, n.Name)
		}
	}
	to = l.target(now, o.Stretch(calmFor))
	if to != "" {
		w.moves = w.moves.next(now, to)
	}
	return to
}

// yieldsLeadership reports whether this node would move Consul's leader away from itself.
func (w *watcher) yieldsLeadership() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.active.self || w.active.peer
}

func latest(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func (w *watcher) transfer(ctx context.Context, to string) {
	start := time.Now()
	if err := w.Raft.Transfer(ctx, to); err != nil {
		w.Logger.Warn("cannot move the Raft leader off this node", "to", to, "error", err)
		return
	}
	w.Logger.Info("moved the Raft leader off this node", "to", to,
		"duration_ms", time.Since(start).Milliseconds())
}
