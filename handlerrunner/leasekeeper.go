package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Consul promises that a session lives for its TTL after a renewal, and in practice keeps it twice
// as long (SessionTTLMultiplier in agent/structs/structs.go). The lease lasts leaseFactor TTLs.
//
// With a sync set, a late fence costs only stale reads: a commit needs standbys that have promised
// no later epoch. In async it lets two nodes acknowledge writes. So the lease and consul-watcher's
// grace together must stay below two TTLs; see deadmanLead.
const (
	leaseTTL    = time.Second
	leaseFactor = 1.8
	renewals    = 3            // in a TTL
	minLeaseTTL = leaseTTL / 2 // Consul's session_ttl_min
)

const (
	// recoveryTTLs is for how many TTLs after an outage Consul may still drop the session.
	recoveryTTLs = 8
	// releaseTimeout bounds the release of the lock; by then the session has expired. After a lease
	// has run out, the session is nearly gone, and a node that is cut off should not wait.
	releaseTimeout        = 2 * leaseTTL
	releaseExpiredTimeout = leaseTTL / 2
)

// sessionTTL returns the TTL of a node's session, with check_ttl_multiplier.
func sessionTTL(v cluster.View, node string) time.Duration {
	return max(v.Options(node).Stretch(leaseTTL), minLeaseTTL)
}

// lifetime returns how long a lease lasts after a renewal.
func lifetime(ttl time.Duration) time.Duration {
	return time.Duration(float64(ttl) * leaseFactor)
}

// stretched lengthens d, a whole number of default TTLs, for a longer TTL. It never shortens d.
func stretched(d, ttl time.Duration) time.Duration { return max(d, d/leaseTTL*ttl) }

// deadmanTime is how long after its deadline the dead man's switch has killed PostgreSQL. Most of
// that is consul-watcher's grace.
const deadmanTime = 200 * time.Millisecond

// deadmanLead returns how long before the end of the lease the switch's deadline must be. With a
// TTL below 1 s, the session ends less than deadmanTime after the lease.
func deadmanLead(ttl time.Duration) time.Duration {
	return max(lifetime(ttl)+deadmanTime-2*ttl, 0)
}

// leaseKeeper renews the leader lock, and knows until when this node may accept writes. It counts
// on the monotonic clock, from before each renewal was sent. leasechecks.go has how a failed check
// ends the lease.
type leaseKeeper struct {
	log  *slog.Logger
	wake func()               // called when the lease has ended, or may have to end
	ttl  func() time.Duration // what the options ask for now

	// async reports whether only the fence keeps this node from acknowledging writes. The lock must
	// then outlast the lease, so the session is not bound to the checks.
	async func() bool

	// confirm asks the standbys for failsafe confirmations; see failsafe.collect.
	confirm func(ctx context.Context, epoch cluster.Epoch) (confirmed, consulReached bool)
	// reacquire takes the lock again in a new session; see leaderLock.reacquire.
	reacquire   func(ctx context.Context, epoch cluster.Epoch, checksMustPass bool) (Lease, error)
	armDeadman  func(until time.Time)
	lost        func()                          // the lease has ended early
	checkHealth func(ctx context.Context) error // wraps cluster.ErrCheckFailing if a check of this node fails

	enforcing sync.Mutex // held by enforceChecks, and by ignoreChecks to keep it out

	mu          sync.Mutex
	lease       Lease // nil before begin and after release
	epoch       cluster.Epoch
	until       time.Time
	ending      bool        // renewals no longer count
	fencing     bool        // the driver fences the node itself, so renewals do not arm the dead man's switch
	bound       cluster.Tri // the session ends when a check of this node fails
	disturbedAt time.Time   // when a plain renewal last failed
	failsafeAt  time.Time   // when failsafe confirmations last replaced a renewal
	stop        context.CancelFunc
	done        chan struct{}
	renewEarly  chan struct{}
}

// begin renews a lease until release is called or the lease is lost. It was requested at asked.
func (k *leaseKeeper) begin(l Lease, epoch cluster.Epoch, asked time.Time, ttl time.Duration, bound cluster.Tri) {
	ctx, stop := context.WithCancel(context.Background())
	done, renewEarly := make(chan struct{}), make(chan struct{}, 1)
	k.mu.Lock()
	k.lease, k.epoch, k.until, k.ending = l, epoch, asked.Add(lifetime(ttl)), false
	k.bound, k.fencing, k.disturbedAt, k.failsafeAt = bound, false, asked, time.Time{}
	k.stop, k.done, k.renewEarly = stop, done, renewEarly
	k.armDeadman(k.until)
	k.mu.Unlock()
	go func() {
		defer close(done)
		var polling sync.WaitGroup
		polling.Go(func() { k.pollChecks(ctx) })
		k.keepRenewing(ctx, l, ttl, renewEarly)
		stop()
		polling.Wait()
		k.wake()
	}()
}

// renewNow renews the lease without delay. It is for when the lock was seen free.
func (k *leaseKeeper) renewNow() {
	k.mu.Lock()
	defer k.mu.Unlock()
	wait.Wake(k.renewEarly)
}

func (k *leaseKeeper) keepRenewing(ctx context.Context, l Lease, ttl time.Duration, renewEarly <-chan struct{}) {
	tick := time.NewTicker(ttl / renewals)
	defer tick.Stop()
	r := renewal{lease: l}
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-renewEarly:
		}
		if now := k.ttl(); now != ttl {
			ttl = now
			tick.Reset(ttl / renewals)
			k.limit(time.Now().Add(lifetime(ttl))) // even a renewal that fails may shorten the session
		}
		r = k.renew(ctx, r, ttl)
		ended := k.apply(r, ttl)
		if r.err != nil && ctx.Err() == nil {
			k.log.Warn("lease not renewed", "error", r.err, "epoch", k.epoch)
		}
		if ended {
			return
		}
	}
}

// setEnd moves the end of the lease, and the dead man's switch with it. The caller holds mu.
func (k *leaseKeeper) setEnd(until time.Time) {
	if k.until = until; !k.fencing {
		k.armDeadman(until)
	}
}

// limit makes the lease end no later than until.
func (k *leaseKeeper) limit(until time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if until.Before(k.until) {
		k.setEnd(until)
	}
}

// disarmDeadman takes the lock, so that a renewal that has seen an older state comes first.
func (k *leaseKeeper) disarmDeadman() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.armDeadman(time.Time{})
}

// armDeadmanIf arms the dead man's switch without a lease. It calls needed under the lock, so that
// it cannot undo the disarming that follows a change of state.
func (k *leaseKeeper) armDeadmanIf(until time.Time, needed func() bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if needed() {
		k.armDeadman(until)
	}
}

// extendForFence gives the driver time to fence the node itself. The renewals of this lease no
// longer move the dead man's switch.
func (k *leaseKeeper) extendForFence(d time.Duration) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.fencing = true
	k.armDeadman(time.Now().Add(d))
}

// renewal is the result of one attempt to extend the lease.
type renewal struct {
	lease     Lease
	asked     time.Time // before the deciding request was sent
	err       error     // not nil: the lease is not extended
	disturbed bool      // the plain renewal has failed
	failsafe  bool      // confirmations of standbys have replaced it
	gone      bool      // the session has ended for good
	limit     failsafeLimit
}

// renew renews the session. If that fails, it takes the lock again or asks the standbys.
func (k *leaseKeeper) renew(ctx context.Context, before renewal, ttl time.Duration) renewal {
	r := renewal{lease: before.lease, asked: time.Now()}
	try, cancel := context.WithTimeout(ctx, ttl/2)
	r.err = r.lease.Renew(try, ttl)
	cancel()
	if r.err == nil || ctx.Err() != nil {
		return r
	}
	r.disturbed, r.asked, r.limit = true, time.Now(), before.limit
	try, cancel = context.WithTimeout(ctx, ttl/2)
	defer cancel()
	switch {
	case errors.Is(r.err, cluster.ErrSessionGone):
		// Consul has lost the session, or has learned of a failed check. That failure may be over.
		// Right after an outage of Consul the checks mean nothing, because all have expired.
		recovering := k.consulIsRecovering(ttl)
		again, err := k.reacquire(try, k.epoch, !recovering)
		r.err, r.gone = err, err != nil && !recovering
		if err == nil {
			r.lease = again
		}
	case r.limit.isReached(r.asked, ttl):
		r.err = fmt.Errorf("other nodes have reached Consul for %s, but this one has not; failsafe mode ends: %w",
			stretched(maxFailsafe, ttl), r.err)
	default:
		// Consul does not answer. That alone proves neither a partition nor another active node.
		confirmed, consulReached := k.confirm(try, k.epoch)
		r.limit = r.limit.next(r.asked, consulReached, ttl)
		if confirmed {
			r.err, r.failsafe = nil, true
		}
	}
	return r
}

func (k *leaseKeeper) consulIsRecovering(ttl time.Duration) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return time.Since(k.failsafeAt) < recoveryTTLs*ttl
}

// apply records a renewal, and reports whether the lease has ended.
func (k *leaseKeeper) apply(r renewal, ttl time.Duration) (ended bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if r.lease != k.lease {
		k.lease, k.bound = r.lease, cluster.No
	}
	if r.disturbed {
		k.disturbedAt = r.asked
	}
	if r.failsafe {
		k.failsafeAt = r.asked
	}
	switch {
	case r.err == nil && !k.ending:
		k.setEnd(r.asked.Add(lifetime(ttl)))
	case r.gone:
		k.until = time.Time{}
		k.lost()
	}
	return !time.Now().Before(k.until)
}

// valid reports whether this node holds the lease at that time, and returns its latest epoch.
func (k *leaseKeeper) valid(now time.Time) (bool, cluster.Epoch) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lease != nil && !k.ending && now.Before(k.until), k.epoch
}

// end returns when the lease for an epoch ends, or zero if this node has none.
func (k *leaseKeeper) end(epoch cluster.Epoch) time.Time {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.lease == nil || k.ending || k.epoch != epoch {
		return time.Time{}
	}
	return k.until
}

// held returns the lock that has not been released yet, or nil. Its lease may have run out.
func (k *leaseKeeper) held() Lease {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lease
}

// release stops renewing and releases the lock. If Consul does not answer, the session expires.
func (k *leaseKeeper) release(ctx context.Context) {
	k.mu.Lock()
	begun, timeout := k.lease != nil, releaseTimeout
	if !k.until.IsZero() && !time.Now().Before(k.until) {
		timeout = releaseExpiredTimeout
	}
	k.ending, k.until = true, time.Time{}
	k.mu.Unlock()
	if !begun {
		return
	}
	k.stopRenewing()
	k.mu.Lock()
	l := k.lease
	k.lease = nil
	k.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := l.Release(ctx); err != nil && !errors.Is(err, cluster.ErrSessionGone) {
		k.log.Warn("lock not released; its session will expire", "error", err)
	}
}

// stopRenewing keeps the lock, so that the next handler-runner on this node can adopt it.
func (k *leaseKeeper) stopRenewing() {
	k.mu.Lock()
	stop, done := k.stop, k.done
	k.mu.Unlock()
	if stop != nil {
		stop()
		<-done
	}
}
