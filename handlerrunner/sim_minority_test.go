package handlerrunner

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// This file holds the invariants of minority partitions and of their commits.

var errExport = fmt.Errorf("the disk for exports is full: %w", ErrSetAside)

// minorityGrace bounds how long two nodes that reach each other may both accept writes, beyond
// minority_after.
const minorityGrace = 10 * time.Second

// keptCopies is how many earlier data directories a clone leaves.
const keptCopies = 2

// written is what the simulator knows about a commit. Its time is free of clock skew.
type written struct {
	at time.Time
	by string
}

// timelineKey identifies a timeline the way PostgreSQL does.
type timelineKey struct {
	timeline wal.Timeline
	fork     wal.Fork
}

type timelineCreator struct {
	node       string
	inMinority bool
}

// onPromoted is called when a host has promoted.
func (s *simulation) onPromoted(h *host, inMinority bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := h.pg
	key := timelineKey{p.timeline, p.history[len(p.history)-1]}
	m := timelineCreator{h.name, inMinority}
	if other, twice := s.timelines[key]; twice && (inMinority || other.inMinority) {
		s.violate("timeline collision: %s and %s both created timeline %d at %s", other.node, h.name, key.timeline, key.fork.LSN)
	}
	s.timelines[key] = m
	if !inMinority {
		return
	}
	s.served[p.wal[len(p.wal)-1]] = h.name
	s.count("minorities served")
	s.record(h.name, "serves a minority on timeline %d, from %s on", key.timeline, key.fork.LSN)
	for _, name := range s.names {
		o := s.hosts[name]
		if o != h && o.pg.inMinority && o.pg.primary && o.pg.running {
			s.count("minorities served at the same time")
		}
		if o != h && s.open(o) && s.daemonsWork(o) && s.daemonsWork(h) && s.loss == 0 && s.connectedFor(o, h) > minorityGrace {
			s.violate("two in a minority: %s begins to serve beside %s, which it has reached for %s", h.name, name, minorityGrace)
		}
	}
}

func (s *simulation) open(h *host) bool { return h.pg.running && h.pg.primary && h.pg.allowsClients }

// daemonsWork reports whether the daemons of a host can do their work.
func (s *simulation) daemonsWork(h *host) bool {
	w := s.watches[h.name]
	return h.handler != nil && s.works(h) && s.frozenHandlers[h.name] == nil && !h.units.stuck[pgUnit] && !s.slow[h.name] &&
		!s.noVerdict[h.name] && !s.refused[h.name] && w != nil && w.killed == 0
}

// pair is two hosts, sorted by name.
type pair [2]string

func pairOf(a, b *host) pair { return pair{min(a.name, b.name), max(a.name, b.name)} }

// connectedFor records how long two hosts have reached each other without a break.
func (s *simulation) connectedFor(a, b *host) time.Duration {
	if since := s.connectedSince[pairOf(a, b)]; !since.IsZero() {
		return time.Since(since)
	}
	return 0
}

// checkPairs records who reaches whom, and asserts that only one of two such hosts accepts writes.
func (s *simulation) checkPairs() {
	hosts, able := make([]*host, 0, 8), make([]bool, 0, 8)
	for i, name := range s.names {
		hosts = append(hosts, s.hosts[name])
		able = append(able, s.daemonsWork(hosts[i]))
	}
	for i, a := range hosts {
		for j := i + 1; j < len(hosts); j++ {
			b, name, other := hosts[j], a.name, s.names[j]
			key := pairOf(a, b)
			switch meet := s.loss == 0 && able[i] && able[j] && s.between(name, other); {
			case !meet:
				delete(s.connectedSince, key)
			case s.connectedSince[key].IsZero():
				s.connectedSince[key] = time.Now()
			}
			switch rivals := s.open(a) && s.open(b) && s.connectedFor(a, b) > 0; {
			case !rivals:
				delete(s.bothOpenSince, key)
			case s.bothOpenSince[key].IsZero():
				s.bothOpenSince[key] = time.Now()
			case time.Since(s.bothOpenSince[key]) > s.twoWritersLimit():
				s.violate("two accept writes: %s and %s, which have reached each other for %s", name, other, s.twoWritersLimit())
			}
			switch both := s.actsAsActive(a) && s.actsAsActive(b); {
			case !both:
				delete(s.bothActiveSince, key)
			case s.bothActiveSince[key].IsZero():
				s.bothActiveSince[key] = time.Now()
			case time.Since(s.bothActiveSince[key]) > openWithin:
				s.violate("two are active: %s and %s, and neither says that it serves a minority", name, other)
			}
		}
	}
}

// actsAsActive reports whether a host accepts writes as the cluster's active node, and nothing
// keeps its handler from fencing it.
func (s *simulation) actsAsActive(h *host) bool {
	if !s.open(h) || h.pg.inMinority || !s.daemonsWork(h) {
		return false
	}
	d := h.handler.state.get()
	return !d.Paused
}

func (s *simulation) twoWritersLimit() time.Duration {
	return s.reg.view.Options("").Duration("minority_after") + minorityGrace
}

// onAcknowledgedAtRisk is called when a minority acknowledges a commit. The commit must end up on
// the winner or in an export.
func (s *simulation) onAcknowledgedAtRisk(p *fakePG, c commit) {
	s.acks++
	s.ackedBy[p.h.name] = time.Now()
	s.risky = append(s.risky, c)
	s.count("commits at risk")
}

// secured reports whether a commit is in a complete data directory or in an export.
func (s *simulation) secured(c commit) bool {
	if s.kept(c) {
		return true
	}
	for _, name := range s.names {
		if p := s.hosts[name].pg; p.complete && p.has(c) {
			return true
		}
	}
	return false
}

// kept reports whether a commit is in an export, or in a data directory that a clone set aside.
func (s *simulation) kept(c commit) bool {
	if s.exportedAll[c.id] {
		return true
	}
	for _, name := range s.names {
		if slices.ContainsFunc(s.copies[name], func(wal []int) bool { return c.end <= len(wal) && wal[c.end-1] == c.id }) {
			return true
		}
	}
	return false
}

// checkAtRiskKept asserts that no commit of a minority has vanished.
func (s *simulation) checkAtRiskKept() {
	i := slices.IndexFunc(s.risky, func(c commit) bool { return !s.secured(c) })
	if i >= 0 {
		s.violate("a commit has vanished: %d, written on %s, is in no complete data directory and in no export", s.risky[i].id, s.wrote[s.risky[i].id].by)
	}
}

// onExported is called when a host has exported its changes after an LSN.
func (s *simulation) onExported(h *host, after wal.LSN) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range h.pg.wal[after/recordSize:] {
		if id > 0 && !s.exportedAll[id] {
			s.exportedAll[id] = true
			s.count("commits exported")
		}
	}
}

// setAside keeps the data directory that a clone replaces.
func (s *simulation) setAside(p *fakePG) {
	old := append(s.copies[p.h.name], slices.Clone(p.wal[:p.durable()]))
	s.copies[p.h.name] = old[max(0, len(old)-keptCopies):]
}

// electionResult is the outcome of an election: the leader key that it saw, and the winner's WAL
// then.
type electionResult struct {
	cluster.Assignment
	before cluster.Leader
	wal    []int
}

// minorityEnd returns the number of records up to where a minority was last served, or zero if none
// was.
func (s *simulation) minorityEnd(wal []int) int {
	for i, id := range slices.Backward(wal) {
		if s.served[id] != "" {
			return i + 1
		}
	}
	return 0
}

// checkHeal is called when the last elected node lacks an acknowledged commit. That is correct if
// its minority had the later write at the election. The missing commits must then be exported.
func (s *simulation) checkHeal() {
	a := s.lastElection
	winner := s.hosts[a.Node].pg
	begun := s.minorityEnd(a.wal)
	var rest []commit
	var lost []commit
	for _, c := range s.mustKeep {
		if winner.has(c) {
			rest = append(rest, c)
		} else {
			lost = append(lost, c)
		}
	}
	if strings.HasPrefix(a.Reason, "an operator chose") { // these must end in an export too
		s.mustKeep, s.risky = rest, append(s.risky, lost...)
		s.count("forced promotions that gave up acknowledged commits")
		return
	}
	switch mode := cluster.HealMode(s.reg.view.Options("").Get("heal")); {
	case begun == 0:
		s.violate("a commit is lost: %s is elected for epoch %d and lacks acknowledged commit %d", a.Node, a.Epoch, lost[0].id)
		return
	case mode == cluster.HealMajority:
		s.violate("a commit is lost: %s is elected for epoch %d and lacks acknowledged commit %d, although heal is majority", a.Node, a.Epoch, lost[0].id)
		return
	}
	from := min(begun, lost[0].end-1) // it may have served several minorities since it diverged
	ours, theirs := s.latest(ids(lost)), s.latest(a.wal[from:])
	handed := a.By == a.before.Node && ours.by == a.By && theirs.by == a.Node
	apart := (s.clockOf(ours.by) - s.clockOf(theirs.by)).Abs()
	switch {
	case handed && apart > election.ClockSkew:
		s.violate("heal: the clocks of %s and %s are %s apart, and %s yields", a.By, a.Node, apart, a.By)
	case !theirs.at.After(ours.at) && (handed || apart <= election.ClockSkew):
		s.violate("heal: %s is elected for epoch %d, was written last %s before %s, and lacks acknowledged commit %d",
			a.Node, a.Epoch, ours.at.Sub(theirs.at), ours.by, lost[0].id)
	}
	s.mustKeep, s.risky = rest, append(s.risky, lost...)
	s.count("heals that gave up acknowledged commits of the majority")
	s.record(a.Node, "wins with its minority, without %d acknowledged commits", len(lost))
}

func (s *simulation) clockOf(host string) time.Duration {
	if h := s.hosts[host]; h != nil {
		return h.clockOffset
	}
	return 0
}

func ids(commits []commit) (ids []int) {
	for _, c := range commits {
		ids = append(ids, c.id)
	}
	return ids
}

// latest returns the commit that was written last, without clock skew.
func (s *simulation) latest(ids []int) (last written) {
	for _, id := range ids {
		if w := s.wrote[id]; w.at.After(last.at) {
			last = w
		}
	}
	return last
}

// checkAfterRecovery asserts that after recovery every acknowledged commit is on the active node or
// in an export.
func (s *simulation) checkAfterRecovery(active *fakePG) {
	removed := func(c commit) bool {
		for name := range s.reg.view.Removed {
			if s.hosts[name].pg.has(c) {
				return true
			}
		}
		return false
	}
	for record := range s.served {
		if slices.Contains(active.wal, record) {
			s.count("heals: the minority's database was kept")
		} else {
			s.count("heals: the minority yielded")
		}
	}
	for _, c := range slices.Concat(s.mustKeep, s.risky) {
		if !active.has(c) && !s.kept(c) && !removed(c) {
			s.violate("a commit is lost: %d, written on %s, is neither on %s nor in an export", c.id, s.wrote[c.id].by, active.h.name)
			return
		}
	}
}

// checkRewind asserts that the WAL which pg_rewind takes for common really is. pg_rewind compares
// only timeline numbers and switch points.
func (s *simulation) checkRewind(p, from *fakePG) {
	at := wal.Position{Timeline: p.timeline, LSN: wal.LSN(len(p.wal) * recordSize)}
	n := int(from.history.Fork(from.timeline, p.history, at).LSN / recordSize)
	if n > len(from.wal) || !slices.Equal(p.wal[:n], from.wal[:n]) {
		s.violate("a rewind mixes two histories: %s has other WAL than %s before %s", p.h.name, from.h.name, wal.LSN(n*recordSize))
	}
}

// The active node a froze with commit 3 pending, which b had confirmed. Then c was elected. It had
// served a minority from record 48 on, and written commit 10 there. When a thaws, it acknowledges
// 3.
func TestAcknowledgementAfterAHeal(t *testing.T) {
	t0 := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, c := range []struct {
		name  string
		heal  cluster.HealMode
		wal   []int // of c, when it was elected
		later []int // written since
		at    time.Duration
		lost  bool
	}{
		{"the minority was written later", cluster.HealMostRecent, []int{0, 1, 48, 10}, nil, time.Second, false},
		{"the minority was written earlier", cluster.HealMostRecent, []int{0, 1, 48, 10}, nil, -time.Second, true},
		{"only the new active node was written later", cluster.HealMostRecent, []int{0, 1, 48}, []int{10}, time.Second, true},
		{"the majority is to win", cluster.HealMajority, []int{0, 1, 48, 10}, nil, time.Second, true},
		{"no minority was served", cluster.HealMostRecent, []int{0, 1, 7, 10}, nil, time.Second, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSimulation(1, 3, t.TempDir(), false)
			s.reg.view.Info.Options = cluster.Options{"sync_mode": "available", "heal": string(c.heal)}
			for _, name := range []string{"a", "b", "c"} {
				s.newHost(name, cluster.Manager)
			}
			s.served[48] = "c"
			s.wrote[1], s.wrote[3], s.wrote[10] = written{t0.Add(-time.Minute), "a"}, written{t0, "a"}, written{t0.Add(c.at), "c"}
			active, standby, winner := s.hosts["a"].pg, s.hosts["b"].pg, s.hosts["c"].pg
			active.wal, standby.wal, winner.wal = []int{0, 1, 3}, []int{0, 1, 3}, c.wal
			active.quorum = cluster.Quorum{K: 1, Members: []string{"b"}}
			s.mustKeep = []commit{{id: 1, end: 2}}
			s.reg.view.Elected = cluster.Assignment{Node: "c", Epoch: 2, By: "b"}
			s.onElected(cluster.Leader{Node: "a", Epoch: 1})
			if s.failed() != "" {
				t.Fatalf("got a violation before anything was lost: %s", s.failed())
			}
			winner.wal = append(slices.Clone(c.wal), c.later...)
			s.onAcknowledged(active, commit{id: 3, end: 3})
			if (s.failed() != "") != c.lost {
				t.Errorf("got the violation %q, want one: %v", s.failed(), c.lost)
			}
			if !c.lost && !slices.ContainsFunc(s.risky, func(c commit) bool { return c.id == 3 }) {
				t.Errorf("commit 3 is not among the commits at risk: %v", s.risky)
			}
		})
	}
}
