package handlerrunner

import (
	"context"
	"sync"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// activeTimeline is the timeline of an active node, with its ancestors.
type activeTimeline struct {
	epoch    cluster.Epoch
	timeline wal.Timeline
	history  wal.History
}

// descendsFrom reports whether WAL that ends at p, with that history, leads to this timeline.
func (t activeTimeline) descendsFrom(p wal.Position, history wal.History) bool {
	return t.history.IsAncestor(t.timeline, p, history)
}

// ancestry finds out whether this node's WAL leads to the active node's.
type ancestry struct {
	*Options
	state *stateStore
	db    *localDatabase

	mu     sync.Mutex
	active activeTimeline // the last one that was fetched
}

func (a *ancestry) cached() activeTimeline {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.active
}

// fetch asks the active node for its timeline, once in each epoch.
func (a *ancestry) fetch(ctx context.Context, v cluster.View) (t activeTimeline, known bool) {
	active := v.Leader
	if t = a.cached(); t.epoch == active.Epoch {
		return t, true
	}
	ctx, cancel := context.WithTimeout(ctx, observeTimeout)
	defer cancel()
	r, err := a.Peers.Report(ctx, v.Nodes[active.Node])
	// A daemon that has just started does not know its own position yet.
	known = err == nil && (r.Open || !active.Ready) && r.Epoch == active.Epoch &&
		r.Position.Timeline == active.Timeline && (active.Timeline == 1 || len(r.History) > 0)
	if !known {
		return t, false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.active = activeTimeline{active.Epoch, r.Position.Timeline, r.History}
	return a.active, true
}

// hasDiverged reports whether this node has WAL that the active node lacks.
func (a *ancestry) hasDiverged(ctx context.Context, o cluster.Observation, db cluster.Database) cluster.Tri {
	active, state := o.View.Leader, a.state.get()
	ownOrigins := state.originsAgainst(active)
	if !active.HasPromoted() || active.Node == a.Node {
		return cluster.Unknown
	}
	// A directory that was rebuilt from a former active node may wait for WAL that nobody has.
	if o.Rebuilt == cluster.Yes && db.Running != cluster.Yes && ownOrigins.MayCollide(active) {
		return cluster.Yes
	}
	if o.State == cluster.Standby && db.Running != cluster.Yes && db.Position.LSN == 0 {
		db.Position, db.Replayed = a.db.lastPosition(), a.db.lastReplayed() // a diverged server may never start again
	}
	if db.Primary == cluster.Yes || db.Position.LSN == 0 {
		return cluster.Unknown
	}
	// The active node may have made a timeline with the number and the start of the one that this
	// node made for a minority. If the cluster had kept that minority, it would be on a later one.
	own := state.wasMinorityPrimary(a.Node) && db.Position.Timeline != state.Minority.Fork.Timeline
	lost := own && (state.MinorityLost || db.Position.Timeline == active.Timeline)
	undone := o.View.IsUndone(db.Position.Timeline) && !o.View.IsUndone(active.Timeline)
	if lost || undone || ownOrigins.Collide(active, db.Position.Timeline) {
		return cluster.Yes
	}
	if db.Streaming && db.Upstream == o.View.Nodes[active.Node].Address {
		return cluster.No
	}
	t, known := a.fetch(ctx, o.View)
	if !known {
		return cluster.Unknown
	}
	history, err := a.Postgres.History(ctx, db.Position.Timeline)
	if err != nil {
		return cluster.Unknown
	}
	// The active node's WAL may have ended in a torn record, which it has dropped at the fork. This
	// node may have a part of that record too. Replay never passes a torn record.
	replayed := wal.Position{Timeline: db.Position.Timeline, LSN: db.Replayed}
	isTorn := o.View.Elected.Epoch == active.Epoch && o.View.Elected.Follows(db.Position, history) && t.descendsFrom(replayed, history)
	return cluster.TriOf(!t.descendsFrom(db.Position, history) && !isTorn)
}

// isAncestorOfActive reports whether this node's WAL is known to lead to the active node's. Unless
// the server streams from that node already, it detaches to get a final position.
//
// A standby may connect only then. PostgreSQL admits a standby that has diverged, and counts its
// position: until the primary restarts, no commit below that position waits for anybody.
//
// The caller holds changing.
func (a *ancestry) isAncestorOfActive(ctx context.Context, v cluster.View) (bool, error) {
	active, own, db := v.Leader, a.state.get().originsAgainst(v.Leader), a.db.cached()
	otherPromotion := len(own) > 0 && own.Last().Epoch != active.Epoch
	if !otherPromotion && db.Streaming && db.Upstream == v.Nodes[active.Node].Address {
		return true, nil
	}
	at, err := a.Postgres.Detach(ctx)
	if err != nil {
		return false, err
	}
	if otherPromotion && own.Collide(active, at.Timeline) {
		return false, nil
	}
	history, err := a.Postgres.History(ctx, at.Timeline)
	if err != nil {
		return false, err
	}
	// A reverted node does not stream, so it is cloned after missingWALAfter. Past may end inside a
	// record, so only the active node's history can prove a revert.
	opened := a.state.get().Opened
	if v.Elected.Follows(at, history) && !cluster.LacksOwnWAL(opened, at, v.Elected.Past) {
		return true, nil
	}
	t := a.cached() // hasDiverged has fetched it, if the active node has a timeline yet
	return t.epoch == active.Epoch && t.descendsFrom(at, history) && !cluster.LacksOwnWAL(opened, at, t.history), nil
}

// admitsUnknownPositions reports whether a standby may connect before its WAL position is known. It
// may if the active node is open, and adds standbys to its quorum only after it has seen them.
func admitsUnknownPositions(v cluster.View) bool {
	return v.Leader.Ready && v.SyncMode() != cluster.Strict
}

// forkPoint returns where WAL that ends at p left the active node's history. A colliding timeline
// left it at its start.
func (t activeTimeline) forkPoint(active cluster.Leader, own cluster.Origins, history wal.History, p wal.Position) wal.LSN {
	fork := t.history.Fork(t.timeline, history, p).LSN
	for _, origin := range own.UpTo(p.Timeline) {
		if origin.IsUnknownTo(active) {
			fork = min(fork, history.Start(origin.Timeline))
		}
	}
	return fork
}
