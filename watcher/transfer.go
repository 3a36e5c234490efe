package watcher

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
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
	standby   bool      // this node is a manager, and another one is active, open and answers
	lacksLink bool      // this node is a manager, and reaches fewer voters than a witness
	since     time.Time // when the Raft leader or the active node last changed
	others    []string  // managers that answer and lack none of this node's links, sorted
	witnesses []string  // likewise
	taker     string    // this node, if it reaches more voters than the Raft leader
	moves     moves
}

// compareLinks compares the voters that a peer reaches with those that answer this node.
// missesVoter means that the peer misses one of them, and reachesFewer that it also reaches no
// other.
func compareLinks(self string, answering []cluster.Node, reached []string) (missesVoter, reachesFewer bool) {
	own := []string{self}
	for _, n := range answering {
		own = append(own, n.Name)
	}
	includes := func(all, some []string) bool {
		return !slices.ContainsFunc(some, func(name string) bool { return !slices.Contains(all, name) })
	}
	missesVoter = len(reached) > 0 && !includes(reached, own[1:])
	return missesVoter, missesVoter && includes(own, reached)
}

// target returns the voter to move the Raft leader to, or "" to leave it.
//
// If the active node were also Consul's leader, its death would need a Raft election before the
// lock is freed, which costs seconds. But a transfer also leaves Consul briefly without a leader.
// So it waits until nothing has changed for calm, backs off if it does not help, and tries the
// voters in turn.
//
// A witness comes first, and a standby yields to it too. When the only standby dies, writes wait
// until the sync set has shrunk, and that needs Consul. Nothing waits for a witness. But a standby
// keeps the role while the active node is silent: a new leader restarts the session's TTL.
//
// A node that does not reach the Raft leader can neither be active nor follow. So a manager takes
// the leadership from a voter with a broken link. A witness's token cannot transfer it, so a leader
// with a broken link gives it to the witness, also while no node is active.
func (l leadership) target(now time.Time, calm time.Duration) string {
	var targets []string
	switch {
	case l.taker != "":
		targets = []string{l.taker}
	case !l.isLeader:
	case l.active:
		targets = slices.Concat(l.witnesses, l.others)
	case l.standby, l.lacksLink:
		targets = l.witnesses
	}
	if len(targets) == 0 || now.Sub(l.since) < calm {
		return ""
	}
	pause := backoff(l.moves.count)
	if l.taker != "" {
		pause = firstBackoff // the active node continues for only 15 s without Consul
	}
	if l.moves.count > 0 && now.Sub(l.moves.last) < pause {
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
	answering := w.answering(now)
	w.mu.Lock()
	defer w.mu.Unlock()
	o := w.members.Options
	isActive := func(n cluster.Node) bool { return n.Name == w.active.leader.Node }
	l := leadership{
		isLeader: w.raft.has == cluster.Yes && w.raft.node == w.Node && now.Sub(w.raft.at) <= o.Stretch(freshFor),
		active:   w.active.self,
		standby:  w.active.peer && slices.ContainsFunc(answering, isActive),
		since:    slices.MaxFunc([]time.Time{w.raft.from, w.active.from}, time.Time.Compare),
		moves:    w.moves,
	}
	fewerSince := map[string]time.Time{}
	for _, n := range answering {
		missesVoter, reachesFewer := compareLinks(w.Node, answering, w.reaches[n.Name])
		if reachesFewer && w.isManager() {
			fewerSince[n.Name] = cmp.Or(w.fewerSince[n.Name], now)
		}
		switch {
		case missesVoter, now.Sub(w.unusable[n.Name]) < avoidFor, w.isLossy(now, n.Name):
		case n.Kind == cluster.Witness:
			l.witnesses = append(l.witnesses, n.Name)
			if len(w.reaches[n.Name]) > 1+len(answering) && w.isManager() {
				fewerSince[w.Node] = cmp.Or(w.fewerSince[w.Node], now)
			}
		default:
			l.others = append(l.others, n.Name)
		}
	}
	w.fewerSince = fewerSince
	if since, reachesFewer := fewerSince[w.raft.node]; reachesFewer && now.Sub(since) >= o.Stretch(linkBrokenFor) {
		if w.raft.node == w.Node {
			l.lacksLink = true
		} else {
			l.taker = w.Node
		}
	}
	to = l.target(now, o.Stretch(calmFor))
	if to != "" {
		w.moves = w.moves.next(now, to)
	}
	return to
}

// isManager reports whether this node may move the Raft leader. The caller holds w.mu.
func (w *watcher) isManager() bool {
	return slices.ContainsFunc(w.members.Voters, func(n cluster.Node) bool { return n.Name == w.Node && n.Kind == cluster.Manager })
}

// mayTransfer reports whether this node has a reason to move or replace the Raft leader, depending
// on where that is.
func (w *watcher) mayTransfer() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	isLossy := func(n cluster.Node) bool { return w.isLossy(time.Now(), n.Name) }
	seesLoss := w.isManager() && slices.ContainsFunc(w.members.Voters, isLossy) // Consul would refuse a witness's question
	return w.active.self || w.active.peer || len(w.fewerSince) > 0 || seesLoss
}

func (w *watcher) transfer(ctx context.Context, to string) {
	start := time.Now()
	if err := w.Raft.Transfer(ctx, to); err != nil {
		w.Logger.Warn("cannot move the Raft leader", "to", to, "error", err)
		return
	}
	w.Logger.Info("moved the Raft leader", "to", to,
		"duration_ms", time.Since(start).Milliseconds())
}
