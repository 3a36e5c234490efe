package registry

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Lock takes the leader lock, and manages the sessions that hold it.
type Lock struct{ *conn }

// ErrHeld means that another session holds the lock.
var ErrHeld = errors.New("the leader lock is held")

// Lease is a held leader lock. It is safe for concurrent use.
type Lease struct {
	c *Lock

	writes sync.Mutex      // held while the leader key is written
	checks []cluster.Check // of the last Bind; guarded by writes

	mu    sync.Mutex
	id    string
	next  string // the session that may have taken over; see resolveSession
	ttl   time.Duration
	value cluster.Leader // as last written
}

// ID returns the ID of the session that holds the lock. Bind and SetTTL change it.
func (l *Lease) ID() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.id
}

// TTL returns the session's TTL. Consul keeps the session for at least one TTL, counted from before
// the renewal was sent.
func (l *Lease) TTL() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.ttl
}

// lockDelay is the smallest delay that Consul's client sends. With 0 the server would apply its
// default of 15 s.
const lockDelay = time.Millisecond

// Acquire creates a session, takes the leader lock with it, and writes value. The lock is released
// as soon as one of the checks fails. The TTL must be at least 0.5 s. A failed attempt destroys its
// session; see discard.
//
// The error wraps:
//
//   - ErrSuperseded if the "elected" key names another node or epoch. This is checked in the
//     transaction that takes the lock.
//   - ErrHeld if another session holds the lock.
//   - cluster.ErrCheckFailing if the servers see a check as failing or not registered.
func (c *Lock) Acquire(ctx context.Context, value cluster.Leader, ttl time.Duration, checks []cluster.Check) (*Lease, error) {
	assigned, err := c.electedCondition(ctx, value)
	if err != nil {
		return nil, err
	}
	id, err := c.createSession(ctx, value.Node, ttl, checks)
	if err != nil {
		return nil, err
	}
	for attempt := 0; ; attempt++ {
		err = c.transact(ctx, "take the leader lock", assigned,
			&api.KVTxnOp{Verb: api.KVLock, Key: keyLeader, Value: encode(value), Session: id})
		if err == nil {
			return &Lease{c: c, id: id, ttl: ttl, checks: checks, value: value}, nil
		}
		if _, what, _ := refusal(err); !strings.Contains(what, "lock delay") || attempt == 5 {
			break
		}
		_ = wait.Sleep(ctx, lockDelay)
	}
	c.discard(ctx, id)
	op, what, refused := refusal(err)
	switch {
	case !refused:
		return nil, err
	case op == 0:
		return nil, fmt.Errorf("take the leader lock for epoch %d: %w", value.Epoch, ErrSuperseded)
	case strings.Contains(what, "invalid session"):
		return nil, fmt.Errorf("take the leader lock: %w", cluster.ErrCheckFailing)
	}
	return nil, fmt.Errorf("take the leader lock: %w", ErrHeld)
}

// discard destroys an unused session. It returns when ctx ends, and finishes in the background, so
// that it cannot delay the renewal of a lease. If it fails, the session expires by its TTL.
func (c *Lock) discard(ctx context.Context, id string) {
	cleaning, cancel := c.withTimeout(context.WithoutCancel(ctx))
	go func() {
		defer cancel()
		_, _ = c.api.Session().Destroy(id, writing(cleaning))
	}()
	select {
	case <-cleaning.Done():
	case <-ctx.Done():
	}
}

// Bind moves the lock to a new session that is bound to the checks, so that a failing check
// releases it at once. The error wraps cluster.ErrCheckFailing if the servers see a check as
// failing. Without checks, it unbinds the lock.
func (l *Lease) Bind(ctx context.Context, checks []cluster.Check) error {
	l.writes.Lock()
	defer l.writes.Unlock()
	l.checks = checks
	return l.move(ctx, l.TTL())
}

// SetTTL moves the lock to a new session if the current one has another TTL.
func (l *Lease) SetTTL(ctx context.Context, ttl time.Duration) error {
	if l.TTL() == ttl {
		return nil
	}
	l.writes.Lock()
	defer l.writes.Unlock()
	return l.move(ctx, ttl)
}

// move gives the lock to a new session in one transaction, so the lock is never free. It keeps the
// value stored in Consul, because the last Update may have succeeded despite an error. The old
// session is left to expire, so that a renewal in flight still succeeds.
func (l *Lease) move(ctx context.Context, ttl time.Duration) error {
	if err := l.resolveSession(ctx); err != nil {
		return err
	}
	pair, err := l.c.get(ctx, keyLeader)
	if err != nil {
		return err
	}
	l.mu.Lock()
	before, node := l.id, l.value.Node
	l.mu.Unlock()
	if pair == nil || pair.Session != before {
		return fmt.Errorf("bind the leader lock: %w", cluster.ErrSessionGone)
	}
	id, err := l.c.createSession(ctx, node, ttl, l.checks)
	if err != nil {
		return err
	}
	err = l.c.transact(ctx, "bind the leader lock",
		&api.KVTxnOp{Verb: api.KVCheckIndex, Key: keyLeader, Index: pair.ModifyIndex},
		&api.KVTxnOp{Verb: api.KVUnlock, Key: keyLeader, Value: pair.Value, Session: before},
		&api.KVTxnOp{Verb: api.KVLock, Key: keyLeader, Value: pair.Value, Session: id})
	_, _, refused := refusal(err)
	if refused {
		l.c.discard(ctx, id)
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil { // the transaction may have been applied, or may still be
		l.next = id
		return err
	}
	l.id, l.ttl = id, ttl
	return nil
}

// resolveSession finds out which session holds the lock after a Bind with an unknown outcome. If
// the new session does not, it is destroyed, so that a delayed transaction cannot succeed.
func (l *Lease) resolveSession(ctx context.Context) error {
	l.mu.Lock()
	id, next := l.id, l.next
	l.mu.Unlock()
	if next == "" {
		return nil
	}
	for ended := false; ; ended = true {
		pair, err := l.c.get(ctx, keyLeader)
		if err != nil {
			return err
		}
		holds := pair != nil && (pair.Session == id || pair.Session == next)
		if !holds {
			return fmt.Errorf("bind the leader lock: %w", cluster.ErrSessionGone)
		}
		if pair.Session == next || ended {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.id, l.next = pair.Session, ""
			return nil
		}
		if _, err := l.c.api.Session().Destroy(next, writing(ctx)); err != nil {
			return failed("end session "+next, err)
		}
	}
}

// electedCondition checks that the "elected" key names this node and epoch, or does not exist. It
// returns a transaction condition that the key has not changed since.
func (c *Lock) electedCondition(ctx context.Context, value cluster.Leader) (*api.KVTxnOp, error) {
	pair, err := c.get(ctx, keyElected)
	if err != nil {
		return nil, err
	}
	if pair == nil {
		return unchangedSince(keyElected, 0), nil
	}
	var a cluster.Assignment
	if err := decode(pair, &a); err != nil {
		return nil, err
	}
	if a.Node != value.Node || a.Epoch != value.Epoch {
		return nil, fmt.Errorf("take the leader lock for %s, epoch %d: %w: %s, epoch %d",
			value.Node, value.Epoch, ErrSuperseded, a.Node, a.Epoch)
	}
	return unchangedSince(keyElected, pair.ModifyIndex), nil
}

// createSession uses the raw API, because Consul's client cannot create a session with service
// checks but no node check, not even serfHealth.
func (c *Lock) createSession(ctx context.Context, node string, ttl time.Duration, bound []cluster.Check) (string, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	checks := []api.ServiceCheck{}
	for _, check := range bound {
		checks = append(checks, api.ServiceCheck{ID: check.ID()})
	}
	body := map[string]any{
		"Name": "understudy leader " + node, "Behavior": api.SessionBehaviorRelease,
		"TTL": ttl.String(), "LockDelay": lockDelay.String(),
		"NodeChecks": []string{}, "ServiceChecks": checks,
	}
	var made struct{ ID string }
	_, err := c.api.Raw().Write("/v1/session/create", body, &made, writing(ctx))
	var status api.StatusError
	switch {
	case err == nil:
		return made.ID, nil
	case errors.As(err, &status) && checkRefused(status.Body):
		return "", fmt.Errorf("create session: %w: %s", cluster.ErrCheckFailing, status.Body)
	}
	return "", failed("create session", err)
}

func checkRefused(body string) bool {
	return strings.Contains(body, "critical state") || strings.Contains(body, "Missing check") ||
		strings.Contains(body, "Missing service check")
}

// CheckHealth returns an error that wraps cluster.ErrCheckFailing if the local agent has one of the
// checks as critical or does not know it. The servers may lag behind the agent.
func (c *Lock) CheckHealth(ctx context.Context, checks []cluster.Check) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	known, err := c.api.Agent().ChecksWithFilterOpts("", reading(ctx))
	if err != nil {
		return failed("ask the agent for its checks", err)
	}
	for _, check := range checks {
		if now, ok := known[check.ID()]; !ok || now.Status == api.HealthCritical {
			return fmt.Errorf("%w: %s", cluster.ErrCheckFailing, check.ID())
		}
	}
	return nil
}

// Adopt takes over and renews the lock that node held in epoch before its daemon restarted. The
// error wraps cluster.ErrSessionGone if the lock is free or belongs to another node or epoch.
func (c *Lock) Adopt(ctx context.Context, node string, epoch cluster.Epoch) (*Lease, error) {
	pair, err := c.get(ctx, keyLeader)
	if err != nil {
		return nil, err
	}
	gone := fmt.Errorf("adopt the leader lock of %s for epoch %d: %w", node, epoch, cluster.ErrSessionGone)
	if pair == nil || pair.Session == "" {
		return nil, gone
	}
	l := &Lease{c: c, id: pair.Session}
	if err := decode(pair, &l.value); err != nil {
		return nil, err
	}
	if l.value.Node != node || l.value.Epoch != epoch {
		return nil, gone
	}
	return l, l.Renew(ctx)
}

// Renew extends the session by one TTL. An error that wraps cluster.ErrSessionGone is final. After
// any other error, the lease still runs from the last successful renewal.
//
// A Consul leader that was just cut off may still confirm a renewal. That is safe, because its
// successor resets the TTL of every session.
func (l *Lease) Renew(ctx context.Context) error {
	if err := l.resolveSession(ctx); err != nil {
		return err
	}
	entry, err := l.c.renew(ctx, l.ID())
	if err != nil {
		return err
	}
	if ttl, err := time.ParseDuration(entry.TTL); err == nil {
		l.mu.Lock()
		l.ttl = ttl
		l.mu.Unlock()
	}
	return nil
}

// Renew extends a session on behalf of a node whose own agent cannot reach Consul's leader. It
// returns the same errors as Lease.Renew.
func (c *Lock) Renew(ctx context.Context, session string) error {
	_, err := c.renew(ctx, session)
	return err
}

// renew renews a session, and confirms "not found" with a consistent read. A new Consul leader
// answers renewals before it has applied its log, and so can deny sessions that exist.
func (c *Lock) renew(ctx context.Context, id string) (*api.SessionEntry, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	for {
		entry, renewErr := c.renewOnce(ctx, id)
		if !errors.Is(renewErr, cluster.ErrSessionGone) {
			return entry, renewErr
		}
		entry, _, err := c.api.Session().Info(id, consistent(ctx))
		if err != nil {
			return nil, failed("read session "+id, err)
		}
		if entry == nil {
			return nil, renewErr
		}
	}
}

func (c *Lock) renewOnce(ctx context.Context, id string) (*api.SessionEntry, error) {
	entry, _, err := c.api.Session().Renew(id, writing(ctx))
	switch {
	case err != nil && isStatus(err, http.StatusNotFound), err == nil && entry == nil:
		return nil, fmt.Errorf("renew session %s: %w", id, cluster.ErrSessionGone)
	case err != nil:
		return nil, failed("renew session "+id, err)
	}
	return entry, nil
}

// Update writes the value of the leader key, provided that this lease still holds the lock.
func (l *Lease) Update(ctx context.Context, value cluster.Leader) error {
	l.writes.Lock()
	defer l.writes.Unlock()
	if err := l.resolveSession(ctx); err != nil {
		return err
	}
	id := l.ID()
	err := l.c.transact(ctx, "write the leader key",
		&api.KVTxnOp{Verb: api.KVCheckSession, Key: keyLeader, Session: id},
		&api.KVTxnOp{Verb: api.KVLock, Key: keyLeader, Value: encode(value), Session: id})
	if _, _, refused := refusal(err); refused {
		return fmt.Errorf("write the leader key: %w", cluster.ErrSessionGone)
	}
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.value = value
	l.mu.Unlock()
	return nil
}

// Release releases the lock and destroys the session. Other nodes see the free lock at once. A
// session that has already ended is not an error.
func (l *Lease) Release(ctx context.Context) error {
	l.writes.Lock()
	defer l.writes.Unlock()
	if err := l.resolveSession(ctx); err != nil && !errors.Is(err, cluster.ErrSessionGone) {
		return err
	}
	l.mu.Lock()
	id, value := l.id, l.value
	l.mu.Unlock()
	value.Ready = false
	err := l.c.transact(ctx, "release the leader lock",
		&api.KVTxnOp{Verb: api.KVUnlock, Key: keyLeader, Value: encode(value), Session: id})
	if _, _, refused := refusal(err); err != nil && !refused {
		return err
	}
	ctx, cancel := l.c.withTimeout(ctx)
	defer cancel()
	if _, err := l.c.api.Session().Destroy(id, writing(ctx)); err != nil {
		return failed("end session "+id, err)
	}
	return nil
}
