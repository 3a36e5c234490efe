package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

// claimTimeout bounds a claim: two searches in the WAL, and a hand-over.
const claimTimeout = 90 * time.Second

// healer ends a partition in which both sides had a primary. The minority's primary sends a claim
// to the active node, which either hands over to it or refuses.
type healer struct {
	*Options
	state       *stateStore
	eligibility *eligibility
	view        *viewCache
	db          *localDatabase
	lease       *leaseKeeper
	lastWrites  *lastWrites
	handOver    *handOver
	task        *task
	progress    *standbyProgress

	claimedIn cluster.Epoch // of the last claim; only the driver uses it
}

// start runs a claim to the active node of an epoch as the task.
func (h *healer) start(ctx context.Context, epoch cluster.Epoch) {
	h.claimedIn = epoch
	h.task.startIfDue(ctx, cluster.Claim, h.sendClaim, func(err error) {
		if err != nil {
			h.Log.Warn("claim failed", "error", err)
			h.task.backOff(time.Second)
		}
	})
}

// cancelOutdatedClaim ends a claim to a node that is no longer active, or no longer reachable. No
// answer comes, and the claim would keep this node from holding an election, from asking the
// successor, or from serving its minority. No answer is needed either: Consul shows a claim that
// was granted, and a refused one is sent again.
func (h *healer) cancelOutdatedClaim(o cluster.Observation) {
	cutOff := o.Verdict.IsCutOff() && o.Fresh != cluster.Yes
	if h.task.isRunning(cluster.Claim) && (cutOff || !o.View.Leader.Held || o.View.Elected.Epoch != h.claimedIn) {
		h.task.cancel()
	}
}

// sendClaim asks the active node to keep this minority's database. If it agrees, this node is
// elected. If not, this node's writes are exported and it is rewound.
func (h *healer) sendClaim(ctx context.Context) error {
	h.progress.recordAttempt()
	ctx, cancel := context.WithTimeout(ctx, claimTimeout)
	defer cancel()
	view, at, state := h.view.get(), h.db.cached().Position, h.state.get()
	if state.Minority == nil {
		return nil // healed meanwhile
	}
	history, err := h.Postgres.History(ctx, at.Timeline)
	if err != nil {
		return err
	}
	own := election.Answer{Node: h.Node, Position: at, History: history, PromotedIn: state.Origins.UpTo(at.Timeline).Last().Epoch, Partition: state.Minority}
	own.NotReady = h.eligibility.notReadyReason()
	if err := h.Locks.CheckHealth(ctx); own.NotReady == "" && errors.Is(err, cluster.ErrCheckFailing) {
		own.NotReady = err.Error() // it could not take the lock
	}
	err = h.MinorityPeers.Claim(ctx, view.Nodes[view.Leader.Node], own)
	if err != nil && !errors.Is(err, ErrClaimRefused) && h.lastWriteIsUnreadable(ctx, state.Minority.Fork.LSN) {
		err = fmt.Errorf("%w: %s cannot read its last write", ErrClaimRefused, h.Node)
	}
	if !errors.Is(err, ErrClaimRefused) {
		return err
	}
	h.Journal.Write(cluster.EventHeal, view.Leader.Epoch, fmt.Sprintf("%s yields to %s: %v", h.Node, view.Leader.Node, err), nil)
	h.state.changing.Lock()
	defer h.state.changing.Unlock()
	return h.state.update(func(n *nodeState) { n.MinorityLost = true })
}

// lastWriteIsUnreadable reports whether the running PostgreSQL fails to report its last write for
// lastWriteTimeout, while another node is active. A claim that has failed will then fail again.
func (h *healer) lastWriteIsUnreadable(ctx context.Context, after wal.LSN) bool {
	for end := time.Now().Add(lastWriteTimeout); time.Now().Before(end); {
		if _, err := h.lastWrites.local(ctx, after); err == nil || wait.Sleep(ctx, retryAfter) != nil {
			return false
		}
		if h.db.cached().Running != cluster.Yes || !h.view.get().Leader.Held {
			return false
		}
	}
	return true
}

// receiveClaim implements Handler.Claim.
func (h *healer) receiveClaim(ctx context.Context, a election.Answer) error {
	if valid, _ := h.lease.valid(time.Now()); !valid {
		return fmt.Errorf("%s is not the active node", h.Node)
	}
	if a.Partition == nil {
		return errors.New("the claim names no minority")
	}
	view, at := h.view.get(), h.db.cached().Position
	if view.IsUndoneWith(a.Partition, a.Position.Timeline, a.History) {
		return fmt.Errorf("%w: the database of %s is from before the last restore", ErrClaimRefused, a.Node)
	}
	history, err := h.Postgres.History(ctx, at.Timeline)
	if err != nil {
		return err
	}
	// This node's history may come from another minority, which was cut off earlier.
	both := []election.Answer{{Node: h.Node, Position: at, History: history, Partition: h.state.get().Minority}, a}
	h.lastWrites.addTo(ctx, view, both)
	c := claim{both[1], time.Now(), at.LSN}
	why, err := h.lastWrites.judge(both[0], c)
	if c.LastWrite == nil && (err != nil || !h.isOnline(ctx, view.Nodes[a.Node])) {
		return fmt.Errorf("the last write of %s is unknown", a.Node) // it will ask again
	}
	if err != nil && h.lastWrites.mayWinIfFaster(both[0], c) { // it will ask again
		return fmt.Errorf("the link to %s is too slow to compare the clocks", a.Node)
	}
	if err != nil {
		return err
	}
	if a.NotReady != "" { // it will ask again, and lose once this node has the later write
		return fmt.Errorf("%s cannot be active yet: %s", a.Node, a.NotReady)
	}
	if election.PromotionYields(h.view.get(), h.Node, a.Node) {
		h.yieldPromotion()
	}
	why = "the database that " + a.Node + " has served is kept: " + why
	return h.handOver.submit(ctx, request{target: a.Node, why: why, claim: &c})
}

// yieldPromotion fails this node's promotion, if it is still under way. A hand-over needs an active
// node, so the next election must choose the claim's winner instead; see elector.hasYielded.
func (h *healer) yieldPromotion() {
	h.state.set(func(n *nodeState) {
		if n.State == cluster.Promoting && n.Promotion == cluster.Unknown {
			n.Promotion, n.YieldedIn = cluster.No, n.LockEpoch
		}
	})
}

// isOnline reports whether a node's daemon answers.
func (h *healer) isOnline(ctx context.Context, node cluster.Node) bool {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, err := h.Peers.Report(ctx, node)
	return err == nil
}

// forgetMinority drops the saved minority once this node's WAL is the cluster's again: when the
// node is active, or streams from the active node.
func (h *healer) forgetMinority(o cluster.Observation) {
	l := o.View.Leader
	active := l.Held && l.Ready && l.Node == h.Node && o.Fresh == cluster.Yes && o.Lease == cluster.Yes && o.LeaseEpoch == l.Epoch
	if active || h.db.streamsFromActive(o) {
		_ = h.state.exclusively(func() error { return h.state.setMinority(nil) }) // logged there
	}
}
