package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

const (
	// rejoinRetry is the pause after a failed rewind or clone.
	rejoinRetry = 5 * time.Second
	// rewindRefusals is how many rewinds in a row may get no session without counting as failed. The
	// source's connections may all be held by commits that wait for this node. A clone needs none.
	rewindRefusals = 6
)

// rejoiner rebuilds a data directory that streaming cannot bring up to date.
type rejoiner struct {
	*Options
	state    *stateStore
	view     *viewCache
	db       *localDatabase
	ancestry *ancestry
	task     *task
	progress *standbyProgress

	startedIn cluster.Epoch // of the last rejoin; only the driver uses it
	hasCopied atomic.Bool   // the running rejoin only waits for WAL, which any active node can send

	// Only the task uses these:
	rewound   rewindCause   // for which a rewind was last tried
	restarts  int           // how often the server was started to learn its position
	refusals  int           // how many rewinds in a row got no session on their source
	failure   error         // of the last rewind or clone
	failedIn  cluster.Epoch // of that failure
	reported  string        // the message of the last event of a clone
	blockedIn cluster.Epoch // in which an event has reported a failed export
}

// rewindCause changes whenever a node can diverge anew: with a failover, or by serving a minority.
type rewindCause struct {
	epoch    cluster.Epoch
	minority wal.Timeline
}

// start runs a rejoin from the active node of an epoch as the task.
func (r *rejoiner) start(ctx context.Context, epoch cluster.Epoch) {
	r.startedIn = epoch
	r.task.startIfDue(ctx, cluster.Rejoin, r.rejoin, func(err error) {
		if err != nil {
			r.task.backOff(rejoinRetry)
			r.Log.Warn("rejoin failed", "error", err)
		}
	})
}

// cancelOutdated ends a rejoin when its source has a successor. A source that hangs keeps its
// connections open, and neither pg_basebackup nor pg_rewind would ever give up. A finished copy
// stays: the next rejoin would replace it by a clone.
func (r *rejoiner) cancelOutdated(active cluster.Leader) {
	if r.task.isRunning(cluster.Rejoin) && !r.hasCopied.Load() && active.HasPromoted() && active.Epoch != r.startedIn {
		r.task.cancel()
	}
}

// rejoin rewinds a data directory that has diverged, and replaces any other by a clone. It rewinds
// once for each cause; if that fails or does not help, the next attempt clones.
func (r *rejoiner) rejoin(ctx context.Context) error {
	r.progress.recordAttempt()
	view, state := r.view.get(), r.state.get()
	active, source := view.Leader, view.Upstream()
	at := r.db.lastPosition() // an earlier attempt may have stopped the server
	complete, err := r.Postgres.Complete(ctx)
	if err != nil {
		return err
	}
	cause := rewindCause{active.Epoch, state.MinorityTimeline}
	rewound := r.rewound == cause
	// Only the server can tell its position. Either its disk was mounted late, or a rewind found
	// nothing to do and the restart has failed. An export cannot do without the position.
	if complete && !state.Rebuilt && at.LSN == 0 && (r.restarts < recoveryRestarts || r.mayHaveOwnWrites(view, state)) {
		r.restarts++
		return r.restartDetached(ctx)
	}
	rebuild := r.describe(ctx, view, state, at)
	rebuild.Complete, rebuild.RewindTried = complete, rewound
	cloneReason := rebuild.CloneReason()
	// After a crash, an outdated state file would describe the wrong data directory.
	if err := r.state.exclusively(r.state.saveIfDirty); err != nil {
		return err
	}
	if err := r.db.fence(ctx, stopTimeout); err != nil {
		return err
	}
	if setAside, err := r.giveUpWrites(ctx, view, state, at, complete); err != nil {
		return err
	} else if setAside {
		cloneReason = "its writes could not be exported"
	}
	if cloneReason != "" {
		r.reportClone(active.Epoch, fmt.Sprintf("%s is cloned from %s: %s", r.Node, source.Name, cloneReason))
		err = r.Postgres.Clone(ctx, source, r.onProgress("clone"))
	} else {
		r.Journal.Write(cluster.EventRewind, active.Epoch, fmt.Sprintf("%s is rewound to %s", r.Node, source.Name), nil)
		err = r.Postgres.Rewind(ctx, source, r.onProgress("rewind"))
		if errors.Is(err, cluster.ErrNoSource) && r.refusals < rewindRefusals {
			r.refusals++
			return err
		}
		r.rewound, r.restarts, r.refusals = cause, 0, 0
	}
	r.failure, r.failedIn = nil, active.Epoch
	switch {
	case errors.Is(err, cluster.ErrNotDiverged):
		// Only a part of a record lay past the fork. After a restart the server no longer reports it.
		// The part stays on disk, and Follow erases it if it would prevent streaming.
		r.db.forgetPosition()
		return r.restartDetached(ctx)
	case err != nil:
		r.failure = err
		return err
	}
	r.hasCopied.Store(true)
	defer r.hasCopied.Store(false)
	r.db.forgetPosition()
	if err := r.recordRebuilt(ctx, active); err != nil {
		return err
	}
	if err := r.db.start(ctx); err != nil {
		return err
	}
	return r.waitUntilConsistent(ctx, source, active.Epoch)
}

// numbers matches what changes in an error while its cause stays, such as the free space.
var numbers = regexp.MustCompile(`\d+`)

// reportClone records the event of a clone. A retry gets none if it has nothing new to say: Consul
// keeps only the newest events, and retries would displace all others within an hour.
func (r *rejoiner) reportClone(epoch cluster.Epoch, message string) {
	if r.failure != nil && r.failedIn == epoch {
		message += "; the last attempt failed: " + cluster.OneLine(r.failure.Error())
		if numbers.ReplaceAllString(message, "") == numbers.ReplaceAllString(r.reported, "") {
			return
		}
	}
	r.reported = message
	r.Journal.Write(cluster.EventClone, epoch, message, nil)
}

// giveUpWrites exports what only this node has, and tells file-sync whether that includes rows. It
// reports whether the data directory was set aside instead.
func (r *rejoiner) giveUpWrites(ctx context.Context, v cluster.View, state nodeState, at wal.Position, complete bool) (setAside bool, err error) {
	rowsLost := true
	if complete { // otherwise a rewind was interrupted, and the export came before it
		rowsLost, err = r.export(ctx, v, state, at)
	} else if state.undecidedMinority(r.Node) != nil {
		r.Journal.Write(cluster.EventHeal, v.Leader.Epoch, r.Node+" served a minority, but its data directory is "+
			"incomplete; its writes cannot be exported, and the clone keeps what is left as DATADIR.old-TIME", nil)
	}
	if setAside = errors.Is(err, ErrSetAside); setAside {
		r.Log.Error("export failed; cloning and keeping the old data directory", "error", err)
	} else if err != nil {
		return false, err
	}
	return setAside, r.state.exclusively(func() error { return r.state.endWithholding(r.Node, rowsLost || setAside) })
}

// describe compares the WAL of this node, which ends at end, with the active node's history.
func (r *rejoiner) describe(ctx context.Context, v cluster.View, state nodeState, end wal.Position) cluster.Rebuild {
	own := state.originsAgainst(v.Leader)
	d := cluster.Rebuild{Collides: own.Collide(v.Leader, end.Timeline), Undone: v.IsUndone(end.Timeline), Created: state.created()}
	history, err := r.Postgres.History(ctx, end.Timeline)
	if err != nil || end.LSN == 0 {
		return d
	}
	d.Undone = v.IsUndoneWith(state.Minority, end.Timeline, history)
	active := r.ancestry.cached()
	d.Diverged, d.Fork = !active.descendsFrom(end, history), active.forkPoint(v.Leader, own, history, end)
	if replayed := r.db.lastReplayed(); replayed > 0 { // a part of a record may lie beyond it
		end.LSN = min(end.LSN, replayed)
	}
	d.Replayed = append(slices.Clone(history), wal.Fork{Timeline: end.Timeline, LSN: end.LSN})
	return d
}

// created returns the timelines that are known to come from promotions of this node.
func (s savedState) created() []wal.Timeline {
	list := append(slices.Clone(s.Opened), s.MinorityTimeline)
	for _, o := range s.Origins {
		if o.Epoch == s.LockEpoch {
			list = append(list, o.Timeline)
		}
	}
	return list
}

// onProgress returns the callback of a rewind or a clone. pg_rewind and pg_basebackup print a line
// about once a second while data arrives, and nothing otherwise.
func (r *rejoiner) onProgress(what string) func(string) {
	return func(line string) {
		r.Log.Info(what, "progress", line)
		r.progress.recordAdvance()
	}
}

// mayHaveOwnWrites reports whether clients may have written something that only this node has.
func (r *rejoiner) mayHaveOwnWrites(v cluster.View, state nodeState) bool {
	return state.wasMinorityPrimary(r.Node) || slices.ContainsFunc(state.Opened, func(t wal.Timeline) bool { return !v.IsUndone(t) })
}

// export writes down what clients wrote on this node after it left the active node's history. If
// the error wraps ErrSetAside, a clone loses nothing. After any other error the data directory must
// stay as it is. It reports whether it has found any writes.
func (r *rejoiner) export(ctx context.Context, v cluster.View, state nodeState, at wal.Position) (bool, error) {
	if !r.mayHaveOwnWrites(v, state) {
		return false, nil
	}
	wasMinorityPrimary := state.wasMinorityPrimary(r.Node)
	state.Opened = slices.DeleteFunc(slices.Clone(state.Opened), v.IsUndone) // an operator has given up those writes
	t, known := r.ancestry.fetch(ctx, v)
	if !known || at.LSN == 0 {
		return false, fmt.Errorf("the fork point of %s and %s is not known yet", r.Node, v.Leader.Node)
	}
	history, err := r.Postgres.History(ctx, at.Timeline)
	if err != nil {
		return false, err
	}
	fork, epoch := t.forkPoint(v.Leader, state.originsAgainst(v.Leader), history, at), state.LockEpoch
	if wasMinorityPrimary {
		fork, epoch = min(fork, state.Minority.Fork.LSN), state.Minority.Epoch
	}
	wrote := timelinesAfter(fork, state.Opened, history, at)
	if len(wrote) == 0 && (!wasMinorityPrimary || at.LSN <= fork) {
		return false, nil
	}
	found, err := r.Postgres.Export(ctx, epoch, fork, wrote, r.onProgress("export"))
	if err != nil {
		if !errors.Is(err, ErrSetAside) && ctx.Err() == nil && r.blockedIn != v.Leader.Epoch {
			r.blockedIn = v.Leader.Epoch
			r.Journal.Write(cluster.EventDivergence, v.Leader.Epoch,
				r.Node+" cannot rejoin, because it cannot export its writes: "+cluster.OneLine(err.Error()), nil)
		}
		return false, fmt.Errorf("export what was written after %s: %w", fork, err)
	}
	return found, nil
}

// timelinesAfter returns those of the timelines that may have WAL after fork. The local WAL has the
// given history and ends at end.
func timelinesAfter(fork wal.LSN, timelines []wal.Timeline, history wal.History, end wal.Position) (after []wal.Timeline) {
	ends := append(slices.Clone(history), wal.Fork{Timeline: end.Timeline, LSN: end.LSN})
	for _, tl := range timelines {
		i := slices.IndexFunc(ends, func(f wal.Fork) bool { return f.Timeline == tl })
		if i < 0 || ends[i].LSN > fork {
			after = append(after, tl)
		}
	}
	return after
}

// restartDetached starts the stopped server without an upstream, and waits until it answers. It
// gets one when its position has been checked. It gives up if the server stalls, which would never
// answer. The next attempt then clones.
func (r *rejoiner) restartDetached(ctx context.Context) error {
	if _, err := r.db.detach(ctx); err != nil && !errors.Is(err, cluster.ErrNotRunning) {
		return err
	}
	if err := r.db.start(ctx); err != nil {
		return err
	}
	ctx, giveUp := context.WithCancelCause(ctx)
	defer giveUp(nil)
	return r.db.waitForStandby(ctx, func() {
		// The position was unknown before this start. A starting server gets one only if it stalls.
		if r.db.cached().Starting && r.db.lastPosition().LSN > 0 {
			giveUp(errors.New("it waits for the end of a large transaction"))
		}
	})
}

// recordRebuilt saves that the data directory is now a copy of source's. The copy is configured to
// follow source, so it is detached if this node has promised a later epoch meanwhile.
func (r *rejoiner) recordRebuilt(ctx context.Context, source cluster.Leader) error {
	r.state.changing.Lock()
	defer r.state.changing.Unlock()
	r.db.setFollowedEpoch(0)
	err := r.state.update(func(n *nodeState) {
		n.Minority, n.MinorityLost, n.Opened, n.Origins, n.Rebuilt = nil, false, nil, nil, true
		n.Unreplayable, n.DroppedOrigin = wal.Position{}, source.Origins.Last()
		if !source.Ready { // see allowRejoins in promoter.open
			n.Origins, n.DroppedOrigin = slices.Clone(source.Origins), cluster.Origin{}
		}
	})
	if err != nil || r.state.get().Promise <= source.Epoch {
		return err
	}
	if _, err := r.Postgres.Detach(ctx); err != nil && !errors.Is(err, cluster.ErrNotRunning) {
		return err
	}
	return nil
}

// waitUntilConsistent waits until the rebuilt server runs as a standby. It needs WAL for that, but
// an election may detach it meanwhile. It is then attached to the new active node, or to source
// again if the election has failed.
func (r *rejoiner) waitUntilConsistent(ctx context.Context, source cluster.Upstream, epoch cluster.Epoch) error {
	detached := false
	return r.db.waitForStandby(ctx, func() {
		view, state := r.view.get(), r.state.get()
		if l := view.Leader; l.Held && admitsUnknownPositions(view) && l.Epoch > epoch && len(state.Origins) == 0 {
			source, epoch, detached = view.Upstream(), l.Epoch, true
		}
		if detached && state.Promise <= epoch && view.Leader.Epoch == epoch {
			r.reattach(ctx, source, epoch)
		}
		detached = state.Promise > epoch
	})
}

func (r *rejoiner) reattach(ctx context.Context, source cluster.Upstream, epoch cluster.Epoch) {
	r.state.changing.Lock()
	defer r.state.changing.Unlock()
	if r.state.get().Promise <= epoch {
		r.db.attach(ctx, source)
	}
}

// isInconsistent reports whether the data directory was rebuilt and no server has been consistent
// on it yet. It saves the end of that state.
func (r *rejoiner) isInconsistent(db cluster.Database) bool {
	if r.state.get().Rebuilt && db.Running == cluster.Yes {
		r.state.changing.Lock()
		defer r.state.changing.Unlock()
		_ = r.state.update(func(n *nodeState) { n.Rebuilt = false }) // a restart would find it out again
	}
	return r.state.get().Rebuilt
}
