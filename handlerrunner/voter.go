package handlerrunner

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
)

// minorityAnswerTimeout bounds the search for the final position of a node that has served a
// minority. It leaves time to answer within requestTimeout.
const minorityAnswerTimeout = requestTimeout * 3 / 4

// voter answers elections: those of other nodes, and this node's own.
type voter struct {
	*Options
	state       *stateStore
	view        *viewCache
	db          *localDatabase
	lease       *leaseKeeper
	failsafe    *failsafe
	eligibility *eligibility
}

// answer implements Handler.Detach.
func (v *voter) answer(ctx context.Context, by string, epoch cluster.Epoch, leaderIndex uint64) (election.Answer, error) {
	if !v.Kind.HasDatabase() {
		return election.Answer{}, fmt.Errorf("detach %s: %w", v.Node, cluster.ErrNoDatabase)
	}
	// A veto must not wait for changing, because an election may end without a late answer.
	if v.view.status().Restored && by != v.Node { // this node itself holds only forced elections then
		return election.Answer{Node: v.Node, Veto: true}, nil
	}
	v.state.changing.Lock()
	defer v.state.changing.Unlock()
	valid, held := v.lease.valid(time.Now())
	view, state := v.view.status(), v.state.get()
	minority := state.undecidedMinority(v.Node)
	notFinal := election.Answer{Node: v.Node, Partition: minority, Serving: true}
	switch confirmed, followed := v.failsafe.confirmedNode(), v.db.followedEpoch(); {
	case minority != nil && (valid || state.servesMinority()):
		return notFinal, nil
	case valid:
		return election.Answer{}, fmt.Errorf("%s is active and holds the lease of epoch %d", v.Node, held)
	case confirmed != "" && confirmed != by:
		return election.Answer{}, fmt.Errorf("%s has confirmed %s as active in failsafe mode", v.Node, confirmed)
	case followed >= epoch:
		return election.Answer{}, fmt.Errorf("%s already follows the active node of epoch %d", v.Node, followed)
	case view.Leader.Epoch >= epoch: // a delayed request must not detach a node that is rejoining
		return election.Answer{}, fmt.Errorf("the election for epoch %d is over: %s took the lock for epoch %d", epoch, view.Leader.Node, view.Leader.Epoch)
	}
	if minority == nil || isDirectoryGone(v.db.cached()) {
		return v.detach(ctx, epoch, leaderIndex)
	}
	// Whatever has failed, the election must hear of the minority. Otherwise it would not wait.
	ctx, cancel := context.WithTimeout(ctx, minorityAnswerTimeout)
	defer cancel()
	a, err := v.detach(ctx, epoch, leaderIndex)
	if err != nil || a.SystemID == "" || a.Complete == cluster.Unknown {
		v.Log.Info("no final answer yet", "epoch", epoch, "error", err)
		return notFinal, nil
	}
	return a, nil
}

// detach promises the epoch, stops receiving WAL, and describes this node with its final position.
// The caller holds changing.
func (v *voter) detach(ctx context.Context, epoch cluster.Epoch, leaderIndex uint64) (election.Answer, error) {
	promised, err := v.state.promise(epoch, leaderIndex)
	if err != nil {
		return election.Answer{}, err
	}
	v.db.setFollowedEpoch(0)
	db, state := v.db.cached(), v.state.get()
	a := election.Answer{Node: v.Node, Epoch: promised, SystemID: db.SystemID, Partition: state.Minority}
	if a.Partition == nil { // a minority's answer is also its claim, in which older nodes refuse these fields
		address := v.addressReport()
		a.Unreplayed, a.StaleFiles, a.Address = db.Lag, v.eligibility.staleFiles(), &address
		a.TimedOutIn = state.TimedOutIn
	}
	a.Files, a.Lacks = v.Files().ForElection()
	at, err := v.Postgres.Detach(ctx)
	if err != nil {
		return a, fmt.Errorf("detach for epoch %d: %w", promised, err)
	}
	a.Position, a.PromotedIn = at, state.Origins.UpTo(at.Timeline).Last().Epoch
	if a.History, err = v.Postgres.History(ctx, at.Timeline); err != nil {
		return a, fmt.Errorf("detach for epoch %d: %w", promised, err)
	}
	a.Complete = v.db.isComplete(ctx)
	a.NotReady, a.Warning = v.eligibility.notReadyReason(), v.eligibility.electionWarning()
	return a, nil
}

// answerAfterShutdown is this node's answer in its own hand-over. Its position is the end of WAL of
// the server that it has shut down cleanly.
func (v *voter) answerAfterShutdown(ctx context.Context, epoch cluster.Epoch, leaderIndex uint64) (election.Answer, error) {
	at, err := v.Postgres.FinalPosition(ctx)
	if err != nil {
		return election.Answer{}, err
	}
	history, err := v.Postgres.History(ctx, at.Timeline)
	if err != nil {
		return election.Answer{}, err
	}
	v.state.changing.Lock()
	defer v.state.changing.Unlock()
	if _, err := v.state.promise(epoch, leaderIndex); err != nil {
		return election.Answer{}, err
	}
	return election.Answer{
		Node: v.Node, Epoch: epoch, Position: at, History: history,
		SystemID: v.db.cached().SystemID, Complete: cluster.Yes, Files: v.Files().Complete,
	}, nil
}

// offerWAL implements Handler.OfferWAL.
func (v *voter) offerWAL(ctx context.Context, to string, epoch cluster.Epoch) (cluster.WALOffer, error) {
	v.state.changing.Lock()
	defer v.state.changing.Unlock()
	view, db, state := v.view.get(), v.db.cached(), v.state.get()
	if !v.Kind.HasDatabase() || state.Promise != epoch || state.Minority != nil ||
		view.Leader.Epoch >= epoch || v.db.followedEpoch() != 0 {
		return cluster.WALOffer{}, fmt.Errorf("%s is not detached for epoch %d", v.Node, epoch)
	}
	if err := v.Postgres.PrepareCatchUp(ctx); err != nil { // most candidates do not need that segment
		v.Log.Warn("could not write the segment of a skipped timeline; a WAL catch-up may fail", "error", err)
	}
	token := cluster.CatchUpToken(epoch)
	// A node answers no election while it catches up, so another may ask too. Both need their slots.
	if err := v.Postgres.EnsureSlots(ctx, token, v.otherManagers(view)); err != nil {
		return cluster.WALOffer{}, fmt.Errorf("offer WAL to %s: %w", to, err)
	}
	return cluster.WALOffer{FencingToken: token, Origins: state.Origins.UpTo(db.Position.Timeline)}, nil
}
