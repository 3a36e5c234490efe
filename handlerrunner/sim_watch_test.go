package handlerrunner

import (
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
)

const (
	consul  = "consul"  // Consul as an endpoint of links
	outside = "outside" // the default gateway
)

// The timings of consul-watcher.
const (
	probeEvery = 500 * time.Millisecond
	probeLimit = time.Second
	probeFresh = 3*probeEvery + probeLimit
	staleAfter = 10 * time.Second // an older verdict is ignored
)

type link struct{ from, to string }

// linked reports whether packets pass from one end to another. If Consul runs on the hosts, packets
// to it go to the host of Consul's leader.
func (s *simulation) linked(from, to string) bool {
	if s.cuts[link{from, to}] > 0 {
		return false
	}
	switch leader := s.raft.leader; {
	case !s.raft.hosted:
		return true
	case to == consul:
		return leader != "" && s.cuts[link{from, leader}] == 0
	case from == consul:
		return leader != "" && s.cuts[link{leader, to}] == 0
	}
	return true
}

func (s *simulation) between(a, b string) bool { return s.linked(a, b) && s.linked(b, a) }

func (s *simulation) works(h *host) bool { return !h.dead && !h.frozen() }

func (s *simulation) reachesConsul(h *host) bool {
	return s.works(h) && s.between(h.name, consul) && !s.reg.down
}

// raft models Consul's servers. They run elsewhere, or on the hosts, where a majority must reach
// Consul's leader.
type raft struct {
	hosted bool
	leader string
	stops  int       // faults that keep it down
	elects time.Time // earliest time for a new leader
}

// electConsulLeader makes Consul lose its leader and elect another.
func (s *simulation) electConsulLeader() {
	r := &s.raft
	if r.hosted && !s.canLeadRaft(r.leader) {
		if r.leader != "" || r.elects.IsZero() {
			r.leader, r.elects = "", time.Now().Add(s.dice.between(150*ms, 1200*ms))
		}
		if first := s.dice.below(len(s.names)); time.Now().After(r.elects) {
			for i := range s.names {
				if name := s.names[(first+i)%len(s.names)]; s.canLeadRaft(name) {
					r.leader, r.elects = name, time.Time{}
					break
				}
			}
		}
	}
	down := r.stops > 0 || r.hosted && r.leader == ""
	if s.reg.down && !down { // sessions get their whole TTL
		for _, session := range s.reg.sessions {
			session.ends.Reset(2*session.ttl + time.Duration(len(session.id)))
		}
		s.reg.touch()
	}
	s.reg.down = down
}

// canLeadRaft reports whether the server on a host can be Consul's leader.
func (s *simulation) canLeadRaft(name string) bool {
	h := s.hosts[name]
	if h == nil || !s.works(h) || s.reg.view.Nodes[name].Name == "" {
		return false
	}
	near := 1
	for other := range s.reg.view.Nodes {
		if other != name && s.works(s.hosts[other]) && s.between(name, other) {
			near++
		}
	}
	return near > len(s.reg.view.Nodes)/2
}

// watch is a host's consul-watcher. It probes the other hosts over the simulated links, and decides
// with connectivity.Judgement like the real one.
type watch struct {
	judged   connectivity.Judgement
	report   cluster.VerdictReport
	contacts map[string]connectivity.Contact
	asked    map[string]time.Time // probes that have no answer yet
	voters   []string
	next     time.Time
	heard    time.Time     // when Consul's leader last reached this host
	recalls  time.Duration // how long the host's agent still reports a leader that is gone
	killed   int           // faults that keep it from running
}

// watchers runs every probe that is due.
func (s *simulation) watchers() {
	now := time.Now()
	for _, name := range s.names {
		h, w := s.hosts[name], s.watches[name]
		if w == nil {
			w = &watch{contacts: map[string]connectivity.Contact{}, asked: map[string]time.Time{}, recalls: s.dice.upTo(3 * time.Second)}
			s.watches[name] = w
		}
		if h.dead { // the run directory is gone with the power
			w.judged, w.report = connectivity.Judgement{}, cluster.VerdictReport{}
			clear(w.contacts)
			clear(w.asked)
		}
		if !s.works(h) || w.killed > 0 || now.Before(w.next) {
			continue
		}
		w.next = now.Add(probeEvery - 20*ms + s.dice.upTo(40*ms))
		w.probe(s, h, now)
		w.judge(s, h, now)
	}
}

func (w *watch) probe(s *simulation, h *host, now time.Time) {
	if s.reachesConsul(h) {
		w.voters = s.reg.view.Voters()
	}
	for _, name := range w.voters {
		other := s.hosts[name]
		result := connectivity.ProbeSilent
		switch {
		case other == h:
			continue
		case !s.works(other) || !s.between(h.name, name) || s.frozenHandlers[name] != nil || s.loss > 0 && s.dice.chance(s.loss):
		case other.handler == nil:
			result = connectivity.ProbeRefused
		default:
			result = connectivity.ProbeAnswered
		}
		if result == connectivity.ProbeSilent {
			since, waits := w.asked[name]
			if !waits {
				w.asked[name] = now
			}
			if !waits || now.Sub(since) < probeLimit-20*ms {
				continue
			}
		}
		delete(w.asked, name)
		w.contacts[name] = w.contacts[name].Next(now, result)
	}
}

func (w *watch) judge(s *simulation, h *host, now time.Time) {
	if s.reachesConsul(h) {
		w.heard = now
	}
	c := connectivity.Observation{
		Self: h.name, Voters: w.voters, RaftLeader: cluster.TriOf(now.Sub(w.heard) <= w.recalls), Contacts: w.contacts, Fresh: probeFresh,
		Outside:     []connectivity.Outside{{Name: "gateway", Reached: cluster.TriOf(s.between(h.name, outside))}},
		LeaderHeard: w.heard,
	}
	before := w.judged.Verdict
	w.judged = c.Judge(now, s.reg.view.Options(h.name).Duration("minority_after"), w.judged)
	w.report = w.judged.Report(now)
	if w.judged.Verdict != before {
		s.record(h.name, "verdict: %s, %s", w.judged.Verdict, w.judged.Reason)
	}
}

// killWatcher kills a host's watcher. The next one resumes from its verdict.
func (s *simulation) killWatcher(h *host) func() {
	w := s.watches[h.name]
	if w == nil {
		return nil
	}
	w.killed++
	return func() {
		if w.killed--; w.killed == 0 {
			w.judged = connectivity.Judgement{}
			if time.Since(w.report.At) < staleAfter {
				w.judged = connectivity.Resume(w.report, time.Now(), s.reg.view.Options(h.name).Duration("minority_after"))
			}
			clear(w.contacts)
			clear(w.asked)
			w.next = time.Now().Add(2 * probeLimit) // its first round
		}
	}
}

// verdict returns the watcher's verdict as the handler reads it.
func (p *proc) verdict() cluster.VerdictReport {
	p.s.mu.Lock()
	defer p.s.mu.Unlock()
	w := p.s.watches[p.name]
	if w == nil || p.s.noVerdict[p.name] || time.Since(w.report.At) > staleAfter {
		return cluster.VerdictReport{}
	}
	return w.report
}
