package handlerrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// failsafe keeps the active node's lease alive while Consul does not answer, like Patroni's
// failsafe mode. The active node asks its standbys to confirm it. A standby that confirms refuses
// elections for the lifetime of a lease.
type failsafe struct {
	*Options
	state *stateStore
	view  *viewCache
	db    *localDatabase

	mu            sync.Mutex
	confirmed     string    // the active node that this standby confirmed last
	until         time.Time // when that confirmation ends
	recoveryUntil time.Time // until then Consul counts as recovering from an outage
}

// collect asks the members of the sync set to confirm this node. It reports whether k of them did,
// and whether any of them reached Consul. An election needs more members than remain then.
//
// With an empty sync set no other node can be elected, so the lease continues until consul-watcher
// finds this node cut off. In sync_mode async any node can be elected, so all must confirm.
func (f *failsafe) collect(ctx context.Context, epoch cluster.Epoch) (confirmed, consulReached bool) {
	view := f.view.get()
	if view.Sync.Epoch != epoch || view.Sync.Active != f.Node {
		return false, false
	}
	members, needed := view.Sync.Members, view.Sync.K
	if q := f.db.cached().InEffect; needed == 0 && q.K > 0 { // Consul may have it by now
		members, needed = q.Members, q.K
	}
	if view.SyncMode() == cluster.Async {
		members = f.otherManagers(view)
		needed = len(members)
	}
	if needed == 0 && f.Verdict().Verdict.IsCutOff() {
		return false, false
	}
	type reply struct {
		renewed bool
		err     error
	}
	replies := make(chan reply, len(members))
	for _, m := range members {
		go func() {
			renewed, err := f.Peers.ConfirmActive(ctx, view.Nodes[m], f.Node, epoch)
			replies <- reply{renewed, err}
		}()
	}
	confirmations, renewals := 0, 0
	for range members {
		r := <-replies
		if r.err == nil {
			confirmations++
		}
		if r.renewed {
			renewals++
		}
	}
	f.Log.Info("Consul does not answer; using failsafe confirmations", "confirmed_by", confirmations, "needed", needed, "renewed_by", renewals, "epoch", epoch)
	return confirmations >= needed, renewals > 0
}

// confirm implements Handler.ConfirmActive.
func (f *failsafe) confirm(ctx context.Context, active string, epoch cluster.Epoch) (renewed bool, err error) {
	if renewed, err = f.renewSession(ctx, active, epoch); err != nil {
		return false, err
	}
	f.state.changing.Lock()
	defer f.state.changing.Unlock()
	view, promise := f.view.status(), f.state.get().Promise
	switch elected := view.Elected; {
	case !f.Kind.HasDatabase():
		return renewed, fmt.Errorf("confirm %s as active: %w", active, cluster.ErrNoDatabase)
	case promise > epoch:
		return renewed, fmt.Errorf("%s has promised epoch %d", f.Node, promise)
	case elected.Node != active || elected.Epoch != epoch:
		return renewed, fmt.Errorf("%s knows %s as the active node of epoch %d", f.Node, elected.Node, elected.Epoch)
	case view.Fresh == cluster.Yes && !view.Leader.Held:
		return renewed, fmt.Errorf("%s sees that nobody holds the lock", f.Node)
	}
	now, ttl := time.Now(), sessionTTL(view.View, active)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.confirmed, f.until = active, now.Add(lifetime(ttl))
	if !renewed {
		f.recoveryUntil = now.Add(recoveryTTLs * ttl)
	}
	return renewed, nil
}

// renewSession renews the active node's session if this node reaches Consul. Otherwise the session
// would expire when only the active node's agent is cut off. An error means that it has expired.
func (f *failsafe) renewSession(ctx context.Context, active string, epoch cluster.Epoch) (bool, error) {
	view := f.view.status()
	lock := view.Leader
	if view.Fresh != cluster.Yes || !lock.Held || lock.Node != active || lock.Epoch != epoch {
		return false, nil
	}
	// The active node waits half a TTL for the answer.
	ctx, cancel := context.WithTimeout(ctx, sessionTTL(view.View, active)/5)
	defer cancel()
	err := f.Locks.Renew(ctx, lock.Session)
	if errors.Is(err, cluster.ErrSessionGone) {
		return false, fmt.Errorf("confirm %s as active: %w", active, err)
	}
	return err == nil, nil
}

// confirmedNode returns the active node to which this standby is bound now, or "". A Consul that
// recovers may drop that node's session, so the node gets half a TTL to take the lock again.
func (f *failsafe) confirmedNode() string {
	view, now := f.view.status(), time.Now()
	justFreed := !view.Leader.Held && now.Sub(view.ChangedAt) < sessionTTL(view.View, view.Elected.Node)/2
	f.mu.Lock()
	defer f.mu.Unlock()
	if view.Elected.Node == f.confirmed && (now.Before(f.until) || justFreed && now.Before(f.recoveryUntil)) {
		return f.confirmed
	}
	return ""
}

const (
	// maxFailsafe is how long the lease continues while other nodes reach Consul and this one does
	// not. After a partition, TCP's backoff can stall the agent's connection for that long. A longer
	// TTL stretches it, because consul-watcher then repairs a broken link later.
	maxFailsafe = 15 * leaseTTL
	// outageTTLs is after how many TTLs without a standby's renewal the count towards maxFailsafe
	// restarts. A shorter gap may be a slow renewal. In a longer one, a Consul that works drops the
	// session, and the standbys refuse to confirm.
	outageTTLs = 2
)

// failsafeLimit counts towards maxFailsafe. A successful renewal resets it to the zero value.
type failsafeLimit struct {
	aloneSince time.Time // since when other nodes reach Consul and this one does not
	gapSince   time.Time // since when they do not reach it either; zero while they do
}

// isReached reports whether failsafe mode must end.
func (l failsafeLimit) isReached(now time.Time, ttl time.Duration) bool {
	return !l.aloneSince.IsZero() && l.gapSince.IsZero() && now.Sub(l.aloneSince) >= stretched(maxFailsafe, ttl)
}

// next returns the count after the standbys have said whether any of them reached Consul.
func (l failsafeLimit) next(asked time.Time, consulReached bool, ttl time.Duration) failsafeLimit {
	switch {
	case consulReached:
		return failsafeLimit{aloneSince: cmp.Or(l.aloneSince, asked)}
	case l.gapSince.IsZero():
		l.gapSince = asked
	case asked.Sub(l.gapSince) >= outageTTLs*ttl:
		l.aloneSince = time.Time{}
	}
	return l
}
