package handlerrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

var (
	_ Store = (*fakeStore)(nil)
	_ Locks = (*fakeLocks)(nil)
	_ Lease = (*fakeLease)(nil)
)

var (
	errUnreachable   = errors.New("Consul is unreachable")
	errForeign       = errors.New("Consul holds another cluster")
	errLaterElection = errors.New("superseded by a later decision")
	errLocked        = errors.New("the leader lock is held")
)

// registry is a fake Consul. Its keys have an index for compare-and-set. A session ends when it is
// not renewed for twice its TTL, when a check of its node fails, or when the scenario says so. The
// world's lock guards it.
type registry struct {
	w             *world
	view          cluster.View
	index         uint64
	sessions      map[string]*session
	made          int
	changed       chan struct{} // closed at the next change
	foreign       bool          // it holds another cluster's state
	down          bool          // it has no leader, and ends no sessions
	delayNextSync bool          // the next publication of the sync set is not answered
	snapshot      cluster.View
	late          func() // applies that publication
}

type session struct {
	id    string
	node  string
	ttl   time.Duration
	ends  *time.Timer
	bound bool // to the checks of its node
}

func newRegistry(w *world) *registry {
	return &registry{w: w, sessions: map[string]*session{}, changed: make(chan struct{}), view: cluster.View{
		Info:  &cluster.Info{ID: "scenario", SystemID: systemID, Options: cluster.Options{}},
		Nodes: map[string]cluster.Node{}, Removed: map[string]cluster.Tombstone{},
	}}
}

// touch notifies the watchers of a change.
func (r *registry) touch() uint64 {
	r.index++
	close(r.changed)
	r.changed = make(chan struct{})
	return r.index
}

// copy returns a snapshot of the view.
func (r *registry) copy() cluster.View {
	v := r.view
	v.Index = r.index
	info := *r.view.Info
	info.Options = maps.Clone(info.Options)
	v.Info, v.Nodes, v.Removed = &info, maps.Clone(v.Nodes), maps.Clone(v.Removed)
	return v
}

// restore goes back to the snapshot. As in Consul, the index still grows.
func (r *registry) restore() {
	r.drop(r.view.Leader.Session)
	r.view = r.snapshot
	r.view.Leader.Session, r.view.Leader.Held = "", false
	r.view.LeaderIndex = r.touch()
}

// drop ends a session, and with it the lock.
func (r *registry) drop(id string) {
	s := r.sessions[id]
	if s == nil {
		return
	}
	s.ends.Stop()
	delete(r.sessions, id)
	if r.view.Leader.Session == id {
		r.view.Leader.Session, r.view.Leader.Held = "", false
		r.view.LeaderIndex = r.touch()
	}
}

// checks ends the bound sessions of nodes whose PostgreSQL or disk has failed. A node that is dead,
// frozen or cut off reports nothing.
func (r *registry) checks() {
	for _, id := range slices.Sorted(maps.Keys(r.sessions)) {
		if s := r.sessions[id]; s.bound && r.w.hosts[s.node].reachesConsul() && !r.w.hosts[s.node].checksPass() {
			r.drop(id)
		}
	}
}

// reportLate ends the bound sessions of a host whose checks pass by now, as a late report does.
func (r *registry) reportLate(h *host) {
	for _, id := range slices.Sorted(maps.Keys(r.sessions)) {
		if s := r.sessions[id]; s.bound && s.node == h.name {
			r.drop(id)
		}
	}
}

// checksPass reports whether the host's agent sees all health checks pass.
func (h *host) checksPass() bool { return h.pg.running && h.pg.disk == "" && !h.expired }

// failing returns the failing health checks.
func (h *host) failing(ctx context.Context, node string) (map[string]string, error) {
	r, err := (&fakeStore{h}).reach(ctx)
	if err != nil {
		return nil, err
	}
	defer h.w.mu.Unlock()
	fails := map[string]string{}
	if o := r.w.hosts[node]; o.reachesConsul() && !o.pg.running {
		fails[string(cluster.CheckAnswer)] = "connection refused"
	}
	if u := r.w.hosts[node].units; u.stuck[alwaysUnit] && !u.up[alwaysUnit] || (u.stuck[leaderUnit] || u.wasHeldUp.Load()) && !u.up[leaderUnit] {
		fails[string(cluster.CheckServices)] = "a unit does not run"
	}
	if c, ok := r.w.hosts[node].services(r.w.hosts[node].handler).Checks.First(cluster.AppFailing); ok {
		fails[string(cluster.CheckServices)] = c.Failure()
	}
	if _, ok := fails[string(cluster.CheckServices)]; ok && r.w.hosts[node].lateResult {
		fails[string(cluster.CheckServices)] = cluster.NoResult + " from check-runner within the TTL"
	}
	return fails, nil
}

// fakeStore is Consul as one host sees it.
type fakeStore struct{ h *host }

// reach waits for the network and takes the world's lock. Without an error the
// caller unlocks it.
func (s *fakeStore) reach(ctx context.Context) (*registry, error) {
	if err := s.h.elapse(ctx, s.h.latency); err != nil {
		return nil, err
	}
	w := s.h.w
	w.mu.Lock()
	var err error
	switch {
	case w.sim == nil && !s.h.reachesConsul():
		err = errUnreachable
	case w.reg.foreign:
		err = errForeign
	}
	if err != nil {
		w.mu.Unlock()
		return nil, err
	}
	return w.reg, nil
}

func (s *fakeStore) View(ctx context.Context) (cluster.View, error) {
	r, err := s.reach(ctx)
	if err != nil {
		return cluster.View{}, err
	}
	defer s.h.w.mu.Unlock()
	return r.copy(), nil
}

func (s *fakeStore) Watch(ctx context.Context, see func(cluster.View, bool)) error {
	seen, was := uint64(0), cluster.Unknown
	for {
		s.h.w.mu.Lock()
		changed, index := s.h.w.reg.changed, s.h.w.reg.index
		s.h.w.mu.Unlock()
		v, err := s.View(ctx)
		if s.h.lag > 0 {
			_ = wait.Sleep(ctx, s.h.lag)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if ok := cluster.TriOf(err == nil); ok != was || index != seen {
			seen, was = index, ok
			see(v, err == nil)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-changed:
		}
	}
}

func (s *fakeStore) SetElected(ctx context.Context, seen cluster.View, a cluster.Assignment) (bool, error) {
	r, err := s.reach(ctx)
	if err != nil {
		return false, err
	}
	defer s.h.w.mu.Unlock()
	s.h.w.assignments = append(s.h.w.assignments, a)
	if seen.ElectedIndex != r.view.ElectedIndex || seen.LeaderIndex != r.view.LeaderIndex {
		return false, nil
	}
	if a.Epoch <= r.view.Elected.Epoch {
		return false, fmt.Errorf("epoch %d is not above %d", a.Epoch, r.view.Elected.Epoch)
	}
	r.view.Elected, r.view.ElectedIndex = a, r.touch()
	s.h.w.note("", "elected %s for epoch %d: %s", a.Node, a.Epoch, a.Reason)
	return true, nil
}

func (s *fakeStore) SetSync(ctx context.Context, session string, index uint64, set cluster.SyncSet) (bool, error) {
	r, err := s.reach(ctx)
	if err != nil {
		return false, err
	}
	defer s.h.w.mu.Unlock()
	onlyFloor := set.Epoch == r.view.Sync.Epoch && (set.Floor.LSN > r.view.Sync.Floor.LSN || set.Written > r.view.Sync.Written)
	write := func() bool {
		if index != r.view.SyncIndex || r.view.Leader.Session != session || session == "" {
			return false
		}
		if !onlyFloor {
			s.h.w.note("", "sync set of %s: %d of %v", set.Active, set.K, set.Members)
		}
		r.view.Sync, r.view.SyncIndex = set, r.touch()
		s.h.w.flow()
		return true
	}
	if r.delayNextSync && !onlyFloor {
		r.delayNextSync, r.late = false, func() { write() }
		s.h.w.mu.Unlock()
		<-ctx.Done()
		s.h.w.mu.Lock()
		return false, ctx.Err()
	}
	return write(), nil
}

type fakeLocks struct{ h *host }

func (l *fakeLocks) CheckHealth(context.Context) error {
	l.h.w.mu.Lock()
	defer l.h.w.mu.Unlock()
	if !l.h.checksPass() {
		return cluster.ErrCheckFailing
	}
	return nil
}

func (l *fakeLocks) Acquire(ctx context.Context, value cluster.Leader, ttl time.Duration, bound bool) (Lease, error) {
	r, err := (&fakeStore{l.h}).reach(ctx)
	if err != nil {
		return nil, err
	}
	defer l.h.w.mu.Unlock()
	switch elected := r.view.Elected; {
	case elected.Node != value.Node || elected.Epoch != value.Epoch:
		return nil, errLaterElection
	case r.view.Leader.Held:
		return nil, errLocked
	case bound && !l.h.checksPass():
		return nil, cluster.ErrCheckFailing
	}
	s := r.session(l.h.name, ttl)
	s.bound = bound
	value.Held, value.Session = true, s.id
	r.view.Leader, r.view.LeaderIndex = value, r.touch()
	return newFakeLease(l.h, s.id), nil
}

// session creates a session.
func (r *registry) session(node string, ttl time.Duration) *session {
	r.made++
	s := &session{id: fmt.Sprintf("session-%d", r.made), node: node, ttl: ttl}
	s.ends = time.AfterFunc(2*ttl, func() {
		r.w.mu.Lock()
		defer r.w.mu.Unlock()
		if !r.down {
			r.drop(s.id)
		}
	})
	r.sessions[s.id] = s
	return s
}

func (l *fakeLocks) Adopt(ctx context.Context, epoch cluster.Epoch, ttl time.Duration) (Lease, error) {
	r, err := (&fakeStore{l.h}).reach(ctx)
	if err != nil {
		return nil, err
	}
	held := r.view.Leader
	l.h.w.mu.Unlock()
	if !held.Held || held.Node != l.h.name || held.Epoch != epoch {
		return nil, fmt.Errorf("adopt: %w", cluster.ErrSessionGone)
	}
	lease := newFakeLease(l.h, held.Session)
	return lease, lease.Renew(ctx, ttl)
}

func (l *fakeLocks) Renew(ctx context.Context, session string) error {
	return newFakeLease(l.h, session).Renew(ctx, 0)
}

type fakeLease struct {
	h  *host
	id atomic.Value // string
}

func newFakeLease(h *host, session string) *fakeLease {
	l := &fakeLease{h: h}
	l.id.Store(session)
	return l
}

func (l *fakeLease) ID() string { return l.id.Load().(string) }

// held is like reach, but fails unless this lease holds the lock.
func (l *fakeLease) held(ctx context.Context) (*registry, *session, error) {
	r, err := (&fakeStore{l.h}).reach(ctx)
	if errors.Is(err, errForeign) {
		l.h.w.mu.Lock() // the session is not among the keys
		r, err = l.h.w.reg, nil
	}
	if err != nil {
		return nil, nil, err
	}
	s := r.sessions[l.ID()]
	if s == nil || r.view.Leader.Session != s.id {
		l.h.w.mu.Unlock()
		return nil, nil, fmt.Errorf("renew %s: %w", l.ID(), cluster.ErrSessionGone)
	}
	return r, s, nil
}

// Renew keeps the session's TTL if ttl is 0.
func (l *fakeLease) Renew(ctx context.Context, ttl time.Duration) error {
	_, s, err := l.held(ctx)
	if err != nil {
		return err
	}
	defer l.h.w.mu.Unlock()
	s.ttl = cmp.Or(ttl, s.ttl)
	s.ends.Reset(2 * s.ttl)
	return nil
}

func (l *fakeLease) Update(ctx context.Context, value cluster.Leader) error {
	r, _, err := l.held(ctx)
	if err != nil {
		return err
	}
	defer l.h.w.mu.Unlock()
	value.Held, value.Session = true, l.ID()
	r.view.Leader, r.view.LeaderIndex = value, r.touch()
	return nil
}

func (l *fakeLease) Release(ctx context.Context) error {
	r, _, err := l.held(ctx)
	if errors.Is(err, cluster.ErrSessionGone) {
		return nil
	}
	if err != nil {
		return err
	}
	defer l.h.w.mu.Unlock()
	if l.h.pg.running && l.h.pg.primary {
		l.h.w.violation("%s gives the lock back before its primary has stopped", l.h.name)
	}
	r.view.Leader.Ready = false
	r.drop(l.ID())
	return nil
}

// Bind lets the former session expire, since it no longer holds the lock. The lease knows the new
// session even if the answer is lost. Package registry does that, and tests it.
func (l *fakeLease) Bind(ctx context.Context) error   { return l.move(ctx, true) }
func (l *fakeLease) Unbind(ctx context.Context) error { return l.move(ctx, false) }

func (l *fakeLease) move(ctx context.Context, bound bool) error {
	r, s, err := l.held(ctx)
	if err != nil {
		return err
	}
	defer l.h.w.mu.Unlock()
	if bound && !l.h.checksPass() {
		return cluster.ErrCheckFailing
	}
	next := r.session(s.node, s.ttl)
	next.bound = bound
	r.view.Leader.Session, r.view.LeaderIndex = next.id, r.touch()
	l.id.Store(next.id)
	return nil
}
