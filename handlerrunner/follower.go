package handlerrunner

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	// missingWALAfter is how long a standby may neither receive nor replay WAL. Then the active
	// node no longer has the WAL that it needs, and the standby is cloned.
	missingWALAfter = 30 * time.Second
	// inconsistentAfter is the same for a data directory that was just rebuilt.
	inconsistentAfter = 2 * time.Minute
)

// follower keeps a standby streaming from the active node. Only the driver calls it.
type follower struct {
	*Options
	state    *stateStore
	db       *localDatabase
	ancestry *ancestry

	stalledSince time.Time // zero while the standby makes progress
}

// follow points PostgreSQL at the node that holds the lock for the current epoch. That node creates
// the slots when it takes the lock. The view must be fresh: the node that held the lock in an old
// view may serve a minority by now.
func (f *follower) follow(ctx context.Context, o cluster.Observation) error {
	active := o.View.Leader
	if o.Fresh != cluster.Yes || !active.Held || active.Epoch != o.View.Elected.Epoch ||
		!takesWAL(o) {
		return nil
	}
	f.state.changing.Lock()
	defer f.state.changing.Unlock()
	db := f.db.cached()
	// Its file in conf.d was deleted, or postgres-helper detached it while the address was missing.
	lostUpstream := db.Running == cluster.Yes && db.Upstream == ""
	if f.db.followedEpoch() == active.Epoch && !lostUpstream {
		if db.ReplayPreventsStreaming() {
			// An operator may have paused replay to rescue data. Only a blocked failover overrules that.
			return f.Postgres.UnblockReplay(ctx, active.AwaitsStandbys())
		}
		return nil
	}
	minority := f.state.get().Minority
	if minority != nil && minority.Active != active.Node && o.Diverged != cluster.No {
		return nil
	}
	if may, err := f.prepare(ctx, o); err != nil || !may {
		return err
	}
	// The WAL that comes now is the cluster's, and must not count as the minority's.
	if minority != nil {
		if err := f.state.setMinority(nil); err != nil {
			return err
		}
	}
	if o.Running != cluster.Yes {
		f.db.attach(ctx, o.View.Upstream())
		return nil
	}
	// Slots would keep WAL for ever, and would let other nodes stream from this standby.
	if err := f.Postgres.EnsureSlots(ctx, "", nil); err != nil {
		return err
	}
	if err := f.Postgres.Follow(ctx, o.View.Upstream()); err != nil {
		// Follow may have erased a torn record. The old position would look like a divergence.
		f.db.forgetPosition()
		return err
	}
	// Clients may read from a standby.
	if err := f.Postgres.AllowClients(ctx, true); err != nil {
		return err
	}
	f.db.setFollowedEpoch(active.Epoch)
	f.Log.Info("following", "upstream", active.Node, "epoch", active.Epoch)
	return nil
}

// takesWAL reports whether the server runs, or needs WAL in order to start.
func takesWAL(o cluster.Observation) bool {
	return o.Running == cluster.Yes || o.Rebuilt == cluster.Yes || o.AwaitsWAL
}

// prepare reports whether this node may receive the active node's WAL, and if so saves the origins
// of that WAL. It may not if it has promised a later epoch or has diverged. The caller holds
// changing.
func (f *follower) prepare(ctx context.Context, o cluster.Observation) (bool, error) {
	active, state := o.View.Leader, f.state.get()
	if active.Epoch < state.Promise {
		return false, nil
	}
	if o.Running != cluster.Yes {
		if state.originsAgainst(active).MayCollide(active) || len(state.Opened) > 0 && !o.AwaitsWAL || !admitsUnknownPositions(o.View) {
			return false, nil
		}
	} else if ancestor, err := f.ancestry.isAncestorOfActive(ctx, o.View); err != nil || !ancestor {
		return false, err
	}
	if (active.Ready || active.HandingOver) && o.View.SyncMode() != cluster.Async {
		return true, f.state.dropOrigins(active)
	}
	return true, f.state.recordOrigins(active.Origins)
}

// lacksWAL reports whether the standby has made no progress for so long that it must be cloned.
func (f *follower) lacksWAL(now time.Time, o cluster.Observation, db cluster.Database) cluster.Tri {
	// PostgreSQL connects only when it has replayed the WAL that it has.
	replays := f.db.replay.observe(db) || db.ReplayBlocked
	lacksNetwork := o.Fresh != cluster.Yes || slices.Contains(f.Verdict().Missing, o.View.Leader.Node)
	if !takesWAL(o) || db.Streaming || replays || lacksNetwork || !o.View.Leader.HasPromoted() {
		f.stalledSince = time.Time{}
		return cluster.No
	}
	if f.stalledSince.IsZero() {
		f.stalledSince = now
	}
	limit := missingWALAfter
	if o.Rebuilt == cluster.Yes && !f.missedPromotion(o.View.Leader) {
		limit = inconsistentAfter
	}
	return cluster.TriOf(now.Sub(f.stalledSince) > o.View.Options(f.Node).Stretch(limit))
}

// missedPromotion reports whether this node was rebuilt before the current promotion, which waits
// for standbys. The node cannot connect to it, and the promotion ends before inconsistentAfter.
func (f *follower) missedPromotion(l cluster.Leader) bool {
	return l.AwaitsStandbys() && f.state.get().Origins.Last().Epoch < l.Epoch
}
