package handlerrunner

import (
	"reflect"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/quorum"
)

// openWithin bounds how long a node may accept clients without its lease, if nothing blocks its
// handler. It covers one observation, a fast shutdown that hangs, and a kill.
const openWithin = 8 * time.Second

// async reports whether commits go unconfirmed, so that some may be lost.
func (s *simulation) async() bool {
	return s.reg.view.SyncMode() == cluster.Async
}

// onAcknowledged is called when a client learns that its commit is safe. Every node that is elected
// later must have the commit.
func (s *simulation) onAcknowledged(p *fakePG, c commit) {
	name := p.h.name
	epoch := s.epochs[name]
	if !p.inMinority && s.async() {
		s.checkLeaseEndedFirst(p.h, c)
	}
	if p.inMinority || s.async() {
		s.onAcknowledgedAtRisk(p, c)
		return
	}
	s.ackedBy[name] = time.Now()
	s.acks++
	s.mustKeep = append(s.mustKeep, c)
	if c.after > epoch { // confirmations in flight may still arrive for WAL that the cluster kept
		s.violate("two primaries acknowledge: %s acknowledges commit %d in epoch %d, after another node did in epoch %d", name, c.id, epoch, s.acking)
	}
	s.acking = max(s.acking, epoch)
	if have := s.countCopies(p, c); have < p.quorum.K {
		s.violate("unconfirmed: %s acknowledges commit %d, which %d others have, and waits for %s", name, c.id, have, p.quorum)
	}
	if elected := s.hosts[s.reg.view.Elected.Node]; elected != p.h && !elected.pg.has(c) {
		s.record(name, "acknowledges commit %d, which %s lacks", c.id, elected.name)
		s.checkHeal() // its standbys may have confirmed it before the election discarded it
	}
	if s.recording && s.acks%50 == 1 {
		s.record(name, "acknowledges commit %d in epoch %d", c.id, epoch)
	}
}

// checkLeaseEndedFirst asserts that a node which acknowledges beside its successor has no lease, so
// that its fence is due. The simulator has no dead man's switch to carry that out. Nothing protects
// async from a Consul that drops the session early.
func (s *simulation) checkLeaseEndedFirst(h *host, c commit) {
	if h.handler == nil || s.ready.Epoch <= s.epochs[h.name] || time.Since(s.droppedAt) < lifetime(leaseTTL) {
		return
	}
	if valid, epoch := h.handler.lease.valid(time.Now()); valid {
		s.violate("two primaries acknowledge: %s acknowledges commit %d under its lease of epoch %d, and %s is open in epoch %d",
			h.name, c.id, epoch, s.ready.Node, s.ready.Epoch)
	}
}

// countCopies counts the other nodes that have a commit on disk.
func (s *simulation) countCopies(p *fakePG, c commit) (n int) {
	for _, h := range s.hosts {
		if h.pg != p && h.pg.has(c) {
			n++
		}
	}
	return n
}

// lacks returns an acknowledged commit that the host does not have on disk.
func (s *simulation) lacks(p *fakePG) (commit, bool) {
	i := slices.IndexFunc(s.mustKeep, func(c commit) bool { return !p.has(c) })
	if i < 0 || s.async() {
		return commit{}, false
	}
	return s.mustKeep[i], true
}

// onElected is called when an election has a winner, with the leader key that the election saw.
func (s *simulation) onElected(before cluster.Leader) {
	s.mu.Lock()
	defer s.mu.Unlock()
	a, last := s.reg.view.Elected, s.lastElection.Assignment
	if a.Epoch <= last.Epoch && !reflect.DeepEqual(a, last) {
		s.violate("the epoch goes back: %s is elected for %d after %s for %d", a.Node, a.Epoch, last.Node, last.Epoch)
	}
	winner := s.hosts[a.Node].pg
	s.lastElection = electionResult{a, before, slices.Clone(winner.wal)}
	if _, bad := s.lacks(winner); bad {
		s.checkHeal()
	}
}

// onLocked is called when a host has taken the lock.
func (s *simulation) onLocked(l cluster.Leader) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.epochs[l.Node] = l.Epoch
	s.record(l.Node, "holds the lock for epoch %d", l.Epoch)
}

// onLeaderKeyUpdated is called when the node with the lock has changed the leader key.
func (s *simulation) onLeaderKeyUpdated(l cluster.Leader) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.record(l.Node, "leader key: ready %v, timeline %d", l.Ready, l.Timeline)
	if !l.Ready || l.Epoch == s.ready.Epoch {
		return
	}
	s.count("changes of the active node")
	if l.Epoch < s.ready.Epoch || l.Timeline <= s.ready.Timeline && !s.async() {
		s.violate("the timeline goes back: %s serves timeline %d in epoch %d after %d in %d", l.Node, l.Timeline, l.Epoch, s.ready.Timeline, s.ready.Epoch)
	}
	s.ready = l
}

// onOpened is called when a host may have become open to writes.
func (s *simulation) onOpened(h *host) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !h.pg.running || !h.pg.primary || !h.pg.allowsClients {
		return
	}
	s.record(h.name, "is open to writes at %s", h.pg.position())
	if c, bad := s.lacks(h.pg); bad && !h.pg.inMinority && s.epochs[h.name] == s.reg.view.Elected.Epoch {
		s.violate("a commit is lost: %s opens in epoch %d and lacks acknowledged commit %d", h.name, s.epochs[h.name], c.id)
	}
}

// onCopyBegun is called when a data directory has become incomplete or has lost WAL.
func (s *simulation) onCopyBegun(h *host) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.checkNothingLost()
}

// checkNothingLost asserts that one complete data directory holds every acknowledged commit, and
// that no commit of a minority has vanished.
func (s *simulation) checkNothingLost() {
	s.checkAtRiskKept()
	for _, name := range s.names {
		p := s.hosts[name].pg
		if _, bad := s.lacks(p); p.complete && !bad {
			return
		}
	}
	s.violate("no complete data directory holds every acknowledged commit")
}

func (s *simulation) onCopyEnded(h *host, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.record(h.name, "copy ends: %v", err)
	s.checkNothingLost()
}

// onAnswered records a promise.
func (s *simulation) onAnswered(by, node string, epoch cluster.Epoch, seen uint64, a election.Answer, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil {
		s.record(node, "gives %s no answer for epoch %d: %v", by, epoch, err)
		return
	}
	s.record(node, "promises %s epoch %d at %s", by, a.Epoch, a.Position)
	if w := s.promises[node]; a.Epoch > w.epoch || a.Epoch == w.epoch && seen > w.seen {
		s.promises[node] = promiseRecord{a.Epoch, seen}
	}
}

// promiseRecord is a promise, with the leader key that its election saw.
type promiseRecord struct {
	epoch cluster.Epoch
	seen  uint64
}

// checkPromiseKept asserts that a restarted handler remembers its promise, unless that election can
// no longer succeed.
func (s *simulation) checkPromiseKept(h *host, handler *Handler) {
	d := handler.state.get()
	if w := s.promises[h.name]; d.Promise < w.epoch && s.reg.view.LeaderIndex <= w.seen {
		s.violate("a promise is forgotten: %s promised epoch %d and starts with %d", h.name, w.epoch, d.Promise)
	}
}

// checkFenced asserts that a node without a lease does not stay open, unless it serves a minority
// or the cluster is paused.
func (s *simulation) checkFenced() {
	for _, name := range s.names {
		h := s.hosts[name]
		loose := s.open(h) && s.daemonsWork(h)
		if loose {
			valid, _ := h.handler.lease.valid(time.Now())
			verdict := s.watches[name].judged.Verdict
			alone := valid && verdict == cluster.Minority && len(h.pg.out) == 0
			loose = !valid && h.handler.Mode() == cluster.Closed || h.pg.inMinority && verdict == cluster.Majority || alone
		}
		switch {
		case !loose:
			s.unfencedSince[name] = time.Time{}
		case s.unfencedSince[name].IsZero():
			s.unfencedSince[name] = time.Now()
		case time.Since(s.unfencedSince[name]) > openWithin:
			s.violate("no fence: %s has been open without a lease for %s", name, openWithin)
		}
	}
}

// check asserts what must hold at every moment.
func (s *simulation) check() {
	lock, published := s.reg.view.Leader, s.reg.view.Sync
	for _, name := range s.names {
		p := s.hosts[name].pg
		if !p.running || !p.primary || !p.allowsClients || p.inMinority { // a minority publishes nothing
			continue
		}
		if lock.Held && lock.Node == name && s.epochs[name] == lock.Epoch && (published.Active != name || published.Epoch != lock.Epoch) {
			s.violate("unpublished: %s is open in epoch %d and the sync set is still that of epoch %d", name, lock.Epoch, published.Epoch)
		}
		if published.Active == name && !quorum.Covers(published, p.quorum) {
			s.violate("not covered: %s waits for %s, which the published set %v does not cover", name, p.quorum, published)
		}
	}
}

// notConverged returns "" if all members stream from one active node that acknowledges commits.
// Otherwise it returns what is missing.
func (s *simulation) notConverged() string {
	v := s.reg.view
	l := v.Leader
	active := s.hosts[l.Node]
	want := quorum.Desired(v.SyncMode(), len(v.Managers()), v.Managers())
	switch {
	case !l.Held || !l.Ready || l.Epoch != v.Elected.Epoch:
		return "no ready node holds the lock"
	case active.handler == nil || active.handler.Mode() != cluster.MajorityMode || !active.pg.allowsClients || !active.pg.primary:
		return l.Node + " is not active"
	case time.Since(s.ackedBy[l.Node]) > 500*time.Millisecond:
		return l.Node + " acknowledges nothing"
	case v.Sync.K != want.K || v.Sync.Epoch != l.Epoch:
		return "the sync set is not complete"
	}
	for _, name := range v.Managers() {
		h := s.hosts[name]
		if name == l.Node {
			continue
		}
		if h.handler == nil || h.pg.connected() != active.pg {
			return name + " does not stream from " + l.Node
		}
		if d := h.handler.state.get(); d.State != cluster.Standby {
			return name + " is " + string(d.State)
		}
	}
	for _, name := range v.Managers() {
		if d := s.hosts[name].handler.state.get(); d.Minority != nil {
			return name + " has not forgotten its minority"
		}
	}
	return ""
}
