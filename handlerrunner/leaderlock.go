package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// leaderLock takes the leader lock in Consul, and hands it to the leaseKeeper.
type leaderLock struct {
	*Options
	state *stateStore
	view  *viewCache
	db    *localDatabase
	lease *leaseKeeper

	undoneAt uint64 // the leader key's index in the last hand-over that markReady has undone

	// handingOver is set once a hand-over stops PostgreSQL. The view may not show that yet.
	handingOver atomic.Bool
}

func (l *leaderLock) ttl() time.Duration { return sessionTTL(l.view.get(), l.Node) }

func (l *leaderLock) async() bool { return l.view.get().SyncMode() == cluster.Async }

// problem returns why acquire would fail now, or "". A slow agent is no problem, and must not hold
// up a report. If it stays silent, the watch fails.
func (l *leaderLock) problem(ctx context.Context) string {
	const agentTimeout = 100 * time.Millisecond
	const noConsul = "it does not reach Consul"
	if l.view.status().Fresh != cluster.Yes {
		return noConsul
	}
	ctx, cancel := context.WithTimeout(ctx, agentTimeout)
	defer cancel()
	switch err := l.Locks.CheckHealth(ctx); {
	case errors.Is(err, cluster.ErrCheckFailing):
		return "a check of its database fails, or its check-runner is down"
	case err != nil && ctx.Err() == nil:
		return noConsul
	}
	return ""
}

// acquire takes the lock for a new epoch. It saves the epoch, so that the node tries it only once.
func (l *leaderLock) acquire(ctx context.Context, value cluster.Leader) (Lease, error) {
	if err := l.Locks.CheckHealth(ctx); err != nil {
		return nil, fmt.Errorf("take the leader lock: %w", err)
	}
	asked, ttl, bound := time.Now(), l.ttl(), !l.async() && l.view.reachableFor(bindAfter)
	lease, err := l.Locks.Acquire(ctx, value, ttl, bound)
	if bound && errors.Is(err, cluster.ErrCheckFailing) { // Consul's servers do not know yet that the checks pass
		bound = false
		lease, err = l.Locks.Acquire(ctx, value, ttl, bound)
	}
	if err != nil {
		return nil, err
	}
	l.lease.begin(lease, value.Epoch, asked, ttl, cluster.TriOf(bound))
	err = l.state.exclusively(func() error {
		l.state.set(func(n *nodeState) { n.LockEpoch = value.Epoch })
		return l.state.recordOrigins(value.Origins)
	})
	l.Journal.Write(cluster.EventLock, value.Epoch, l.Node+" holds the leader lock", nil)
	return lease, err
}

// adopt takes over the session of the previous process, so that its restart causes no failover. It
// gives up after one TTL, because PostgreSQL may be open without a lease meanwhile.
func (l *leaderLock) adopt(ctx context.Context, epoch cluster.Epoch) error {
	asked, ttl := time.Now(), l.ttl()
	ctx, cancel := context.WithTimeout(ctx, min(leaseTTL, ttl))
	defer cancel()
	lease, err := l.Locks.Adopt(ctx, epoch, ttl)
	for err != nil && !errors.Is(err, cluster.ErrSessionGone) && ctx.Err() == nil {
		_ = wait.Sleep(ctx, leaseTTL/10) // Consul's agent may have restarted too
		lease, err = l.Locks.Adopt(ctx, epoch, ttl)
	}
	if err != nil {
		return err
	}
	l.lease.begin(lease, epoch, asked, ttl, cluster.Unknown)
	l.Log.Info("leader session adopted", "epoch", epoch, "session", lease.ID())
	return nil
}

// retake continues a lease that ended while the cluster was paused. The session may still exist.
// It is renewed then, because the lock must not be released while PostgreSQL is open.
func (l *leaderLock) retake(ctx context.Context) error {
	epoch := l.state.get().LockEpoch
	if err := l.Locks.CheckHealth(ctx); err != nil {
		return err
	}
	asked, ttl, lease, err := time.Now(), l.ttl(), l.lease.held(), cluster.ErrSessionGone
	if lease != nil {
		err = lease.Renew(ctx, ttl)
	}
	switch {
	case err == nil:
		l.lease.stopRenewing()
	case errors.Is(err, cluster.ErrSessionGone):
		l.lease.release(ctx)
		asked = time.Now()
		lease, err = l.reacquire(ctx, epoch, false)
	}
	if err != nil {
		return err
	}
	l.lease.begin(lease, epoch, asked, ttl, cluster.Unknown)
	return nil
}

// reacquire takes the lock again, in a new session, for the epoch in which this node is active.
// Once that has succeeded, no election that read the free leader key can succeed. If one already
// has, this call fails.
func (l *leaderLock) reacquire(ctx context.Context, epoch cluster.Epoch, checksMustPass bool) (Lease, error) {
	if checksMustPass {
		if err := l.Locks.CheckHealth(ctx); err != nil {
			return nil, err
		}
	}
	last, db, state := l.view.get().Leader, l.db.cached(), l.state.get()
	// A hand-over runs only in the state Active. In a pause, its mark remains from an aborted one.
	stays := state.State == cluster.Active && !last.HandingOver || state.State == cluster.Paused
	open := stays && db.Primary == cluster.Yes
	if !open || last.Node != l.Node || last.Epoch != epoch || state.LockEpoch != epoch || db.Position.Timeline != last.Timeline {
		return nil, errors.New("retake the lock: it was last held for another epoch, or PostgreSQL is closed or on another timeline")
	}
	if last.HandingOver { // it may have denied clients, and markReady will not see its mark
		if err := l.Postgres.AllowClients(ctx, true); err != nil {
			return nil, err
		}
	}
	value := cluster.Leader{Node: l.Node, Epoch: epoch, Ready: true, Timeline: last.Timeline, Origins: last.Origins}
	lease, err := l.Locks.Acquire(ctx, value, l.ttl(), false)
	if err != nil {
		return nil, err
	}
	l.Journal.Write(cluster.EventLock, epoch, l.Node+" holds the leader lock again", nil)
	return lease, nil
}

// markReady undoes a hand-over that ended before it stopped PostgreSQL. It may have denied clients.
// And Consul may have marked the leader key although its answer was lost.
func (l *leaderLock) markReady(ctx context.Context, o cluster.Observation) error {
	now, lease := o.View.Leader, l.lease.held()
	if now.Ready || !now.Held || now.Node != l.Node || now.Epoch != o.LeaseEpoch || lease == nil {
		return nil
	}
	if err := l.Postgres.AllowClients(ctx, true); err != nil {
		return err
	}
	err := lease.Update(ctx, cluster.Leader{Node: l.Node, Epoch: now.Epoch, Ready: true, Timeline: now.Timeline, Origins: now.Origins})
	// Without this event, the record of the next failover would begin with the hand-over. The watch
	// can show the mark for some more rounds.
	if err == nil && now.HandingOver && l.undoneAt != o.View.LeaderIndex {
		l.undoneAt = o.View.LeaderIndex
		l.Journal.Write(cluster.EventLock, now.Epoch, l.Node+" keeps the leader lock: the hand-over has ended early", nil)
	}
	return err
}

// armDeadman has PostgreSQL killed at the end of the lease, unless the cluster is paused.
func (l *leaderLock) armDeadman(until time.Time) {
	if l.state.get().Paused || l.view.get().Paused() { // a busy driver has not saved the pause yet
		until = time.Time{}
	} else if !until.IsZero() {
		until = until.Add(-deadmanLead(l.ttl()))
	}
	l.SetDeadman(until)
}

// lost makes the dead man's switch fire now. A successor is about to open, and the driver may be
// waiting for a frozen server. A hand-over loses the lock by design, while it stops PostgreSQL.
func (l *leaderLock) lost() {
	if l.state.get().State == cluster.Active && !l.view.get().Leader.HandingOver && !l.handingOver.Load() {
		l.armDeadman(time.Now())
	}
}

// mode implements Handler.Mode.
func (l *leaderLock) mode() cluster.Mode {
	valid, epoch := l.lease.valid(time.Now())
	view, state := l.view.get(), l.state.get()
	paused := state.State == cluster.Paused && l.isPausedPrimary() && l.db.cached().Primary == cluster.Yes
	switch {
	case state.servesMinority():
		return cluster.AtRiskMode
	case valid && state.State == cluster.Active && epoch == view.Elected.Epoch, paused:
		return cluster.MajorityMode
	}
	return cluster.Closed
}

// isPausedPrimary reports whether this node may stay open without a lease. The primary of a paused
// cluster may, until an election involves it. A silent server still counts: without a lease, the
// node may be unable to take the address back.
func (l *leaderLock) isPausedPrimary() bool {
	view, state := l.view.get(), l.state.get()
	replaced := view.Info != nil && view.Elected.Node != l.Node || state.Promise > state.LockEpoch
	wasActive := state.State == cluster.Active || state.State == cluster.Paused
	return wasActive && state.Paused && l.db.wasPrimary.Load() && !replaced
}

// addressClaim implements Handler.AddressClaim.
func (l *leaderLock) addressClaim() cluster.AddressClaim {
	now, state, view := time.Now(), l.state.get(), l.view.get()
	return cluster.AddressObservation{
		Now: now, State: state.State, LeaseUntil: l.lease.end(view.Elected.Epoch), Lifetime: lifetime(l.ttl()),
		Unfenced: state.servesMinority() || l.isPausedPrimary(), Uncontested: view.IsUncontested(l.Node),
	}.Claim()
}
