package handlerrunner

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// A failed check of cluster.SessionChecks ends the lease in one of two ways. If the session is
// bound to the checks, Consul ends it. Otherwise this node reads the checks, and ends the lease
// itself. docs/decisions/0003-session-checks.md has the reasons.

const (
	// bindAfter is how long Consul must have been reachable before the session is bound to this
	// node's checks. Until then its servers may learn of failures that are long over.
	bindAfter = 15 * leaseTTL
	// trustChecksAfter is how long after an outage of Consul the local agent's checks count again.
	// An agent that was frozen takes all of them for expired. A longer TTL stretches it, because
	// it must outlast the gap between two failsafe confirmations.
	trustChecksAfter = 3 * leaseTTL
	// checkPoll is how often the checks are polled while the session is not bound to them.
	checkPoll = 50 * time.Millisecond
)

// leaseStatus is what planChecks needs to know about a lease.
type leaseStatus struct {
	async          bool
	bound          cluster.Tri
	ttl            time.Duration
	sinceDisturbed time.Duration // see leaseKeeper.disturbedAt
	sinceFailsafe  time.Duration // see leaseKeeper.failsafeAt
}

// checkPlan lists the steps of enforceChecks, in their order.
type checkPlan struct {
	unbind bool
	read   bool // read the checks, and end the lease if one fails
	bind   bool // if they pass
}

// planChecks decides whether Consul or this node watches the checks.
func planChecks(s leaseStatus) checkPlan {
	switch {
	case s.sinceFailsafe <= stretched(trustChecksAfter, s.ttl):
		return checkPlan{}
	case s.async: // the lock must outlast the lease
		return checkPlan{unbind: s.bound != cluster.No, read: true}
	case s.bound == cluster.Yes: // Consul watches them
		return checkPlan{}
	}
	return checkPlan{read: true, bind: s.sinceDisturbed > bindAfter}
}

// enforceChecks makes sure that a failed check ends the lease. It carries out planChecks.
func (k *leaseKeeper) enforceChecks(ctx context.Context) {
	if !k.enforcing.TryLock() {
		return
	}
	defer k.enforcing.Unlock()
	async, ttl := k.async(), k.ttl()
	k.mu.Lock()
	l, ending := k.lease, k.ending
	plan := planChecks(leaseStatus{async: async, bound: k.bound, ttl: ttl,
		sinceDisturbed: time.Since(k.disturbedAt), sinceFailsafe: time.Since(k.failsafeAt)})
	k.mu.Unlock()
	if l == nil || ending || !plan.read {
		return
	}
	if plan.unbind {
		k.unbind(ctx, l)
	}
	switch err := k.checkHealth(ctx); {
	case errors.Is(err, cluster.ErrCheckFailing):
		k.endForCheck(l, async, err)
	case plan.bind && err == nil:
		k.recordBinding(l, l.Bind(ctx))
	case plan.bind:
		k.recordBinding(l, err)
	case err != nil && !errors.Is(err, context.Canceled):
		k.log.Warn("checks not read; a failed one cannot end the lease", "error", err)
	}
}

// endForCheck ends the lease, unless another one has replaced l. In async it also fires the dead
// man's switch, because only the fence stops writes there.
func (k *leaseKeeper) endForCheck(l Lease, async bool, failure error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if l != k.lease {
		return
	}
	k.ending, k.until = true, time.Time{}
	k.stop()
	if async {
		k.lost()
	}
	// This is no warning, because a hand-over fails the checks too.
	k.log.Info("the lease ends, because a check fails", "detail", failure, "epoch", k.epoch)
}

// recordBinding records an attempt to bind l. After a failure, the next one waits for bindAfter.
func (k *leaseKeeper) recordBinding(l Lease, err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	switch {
	case l != k.lease:
	case err == nil:
		k.bound = cluster.Yes
	default:
		k.bound, k.disturbedAt = cluster.Unknown, time.Now()
		k.log.Warn("the lock is not bound to this node's checks", "error", err, "epoch", k.epoch)
	}
}

// unbind unbinds the session from this node's checks. The caller holds enforcing.
func (k *leaseKeeper) unbind(ctx context.Context, l Lease) {
	bound := cluster.No
	if err := l.Unbind(ctx); err != nil {
		bound = cluster.Unknown
		k.log.Warn("the lock may still be bound to this node's checks", "error", err)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if l == k.lease {
		k.bound = bound
	}
}

// ignoreChecks implements Handler.IgnoreChecks.
func (k *leaseKeeper) ignoreChecks(ctx context.Context, do func(context.Context) error) error {
	k.enforcing.Lock()
	defer k.enforcing.Unlock()
	if l := k.held(); l != nil {
		k.unbind(ctx, l)
	}
	err := do(ctx)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.disturbedAt = time.Now()
	return err
}

// pollChecks wakes the driver when a check fails while the session is not bound. The driver then
// calls enforceChecks. In async pollChecks calls that itself, because the driver may hang.
func (k *leaseKeeper) pollChecks(ctx context.Context) {
	failing, pause := false, checkPoll
	for wait.Sleep(ctx, pause) == nil {
		k.mu.Lock()
		bound := k.bound
		k.mu.Unlock()
		if bound == cluster.Yes {
			failing, pause = false, tick
			continue
		}
		before := failing
		failing, pause = errors.Is(k.checkHealth(ctx), cluster.ErrCheckFailing), checkPoll
		if failing && k.async() {
			k.enforceChecks(ctx)
		}
		if failing && !before {
			k.wake()
		}
	}
}
