package handlerrunner

import (
	"maps"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

// streams is the replication state of a simulated server. Scenarios do not use it: their WAL
// arrives instantly.
type streams struct {
	waiting    []commit           // for their quorum, oldest first
	released   int                // commits up to here no longer wait
	in         *stream            // a standby's connection to its upstream
	out        map[string]*stream // the connections of this server's standbys
	stopping   bool               // clients are gone, and standbys get the remaining WAL
	inMinority bool               // it is a minority's primary

	failExports int // this many of the next exports fail
}

// commit is a transaction, the number of records up to it, and the latest epoch with an
// acknowledged commit when it began.
type commit struct {
	id, end int
	after   cluster.Epoch
}

// stream is a replication connection. Each end notices a disconnect on its own.
type stream struct {
	from, to        *fakePG
	sent, confirmed int       // records on the standby's disk: as last reported, and as last received
	left, gone      bool      // closed by the standby; closed by the sender
	heard           time.Time // when it last worked both ways
}

// silence is how long a connection survives a network that does not work.
const silence = 3 * time.Second

// durable is the number of records that are on disk.
func (p *fakePG) durable() int { return len(p.wal) - p.unflushed }

// timelineAt returns the timeline on which the first n records end.
func (p *fakePG) timelineAt(n int) wal.Timeline {
	for _, f := range p.history {
		if wal.LSN(n*recordSize) <= f.LSN {
			return f.Timeline
		}
	}
	return p.timeline
}

// cutTo forgets the records after the first n.
func (p *fakePG) cutTo(n int) {
	p.timeline = p.timelineAt(n)
	p.wal, p.unflushed = p.wal[:n:n], 0
	p.history = before(p.history, p.timeline)
}

func before(h wal.History, tl wal.Timeline) wal.History {
	i := slices.IndexFunc(h, func(f wal.Fork) bool { return f.Timeline >= tl })
	if i < 0 {
		i = len(h)
	}
	return slices.Clone(h[:i])
}

// has reports whether the commit is on disk here.
func (p *fakePG) has(c commit) bool { return c.end <= p.durable() && p.wal[c.end-1] == c.id }

// connected is the server that p receives from, as far as p knows.
func (p *fakePG) connected() *fakePG {
	if !p.running || p.in == nil {
		return nil
	}
	return p.in.from
}

// downstreams are the standbys that p sends to, as far as p knows.
func (p *fakePG) downstreams() (out []cluster.Downstream) {
	for _, name := range slices.Sorted(maps.Keys(p.out)) {
		confirmed := wal.LSN(p.out[name].confirmed * recordSize)
		out = append(out, cluster.Downstream{Name: name, Flushed: confirmed, Replayed: confirmed})
	}
	return out
}

// hangUp closes p's connection to its upstream.
func (p *fakePG) hangUp() {
	if p.in != nil {
		p.in.left, p.in = true, nil
	}
}

// closeStreams ends all connections of a server that stops.
func (p *fakePG) closeStreams() {
	p.hangUp()
	for _, st := range p.out {
		st.gone = true
	}
	p.out, p.waiting, p.stopping, p.inMinority, p.released = nil, nil, false, false, 0
}

// pump moves WAL in random steps of about 10 ms.
func (s *simulation) pump() {
	for wait.Sleep(s.ctx, 8*time.Millisecond+s.dice.upTo(4*time.Millisecond)) == nil {
		s.mu.Lock()
		for _, name := range s.names {
			h := s.hosts[name]
			if h.dead || h.frozen() || !h.pg.running {
				continue
			}
			if !s.slow[name] && s.dice.chance(0.7) || s.dice.chance(0.03) {
				h.pg.unflushed = 0
			}
			h.pg.promoteIfDue()
			if h.pg.primary {
				s.serve(h.pg)
			} else {
				s.receive(h.pg)
			}
			s.send(h.pg)
			if h.pg.stopping && h.pg.sent() { // the caller of the shutdown may be gone
				h.pg.stop(true)
			}
		}
		if s.dice.chance(0.5) && !s.reg.down {
			s.reg.checks()
		}
		s.electConsulLeader()
		s.watchers()
		s.checkPairs()
		s.checkFenced()
		s.check()
		s.mu.Unlock()
	}
}

// serve lets clients commit, and acknowledges the commits that are confirmed.
func (s *simulation) serve(p *fakePG) {
	if p.stopping {
		return
	}
	if p.allowsClients && !p.h.idle && len(p.waiting) < 3 && s.dice.chance(0.4) {
		s.commits++
		s.wrote[s.commits] = written{time.Now(), p.h.name}
		s.madeAt[s.commits] = p.h.at(time.Now())
		p.wal = append(p.wal, s.commits)
		p.unflushed++
		p.waiting = append(p.waiting, commit{s.commits, len(p.wal), s.acking})
	}
	p.countConfirmations("", 0)
	for len(p.waiting) > 0 && p.confirmed(p.waiting[0]) {
		s.onAcknowledged(p, p.waiting[0])
		p.waiting = p.waiting[1:]
	}
}

func (p *fakePG) confirmed(c commit) bool {
	return c.end <= p.durable() && (p.quorum.K == 0 || c.end <= p.released)
}

// countConfirmations counts the positions that the quorum's standbys report, including one whose
// connection is about to end. As in PostgreSQL (syncrep.c), a confirmation stands until the server
// restarts.
func (p *fakePG) countConfirmations(more string, upTo int) {
	said := make([]int, 0, 8)
	for _, name := range p.quorum.Members {
		switch st, connected := p.out[name]; {
		case connected && name == more:
			said = append(said, max(upTo, st.confirmed))
		case connected:
			said = append(said, st.confirmed)
		case name == more:
			said = append(said, upTo)
		}
	}
	if k := p.quorum.K; k > 0 && len(said) >= k {
		slices.Sort(said)
		p.released = max(p.released, said[len(said)-k])
	}
}

// receive connects a standby, or fetches some of its upstream's durable WAL.
func (s *simulation) receive(p *fakePG) {
	if p.in == nil {
		s.connect(p)
		return
	}
	st, up := p.in, p.in.from
	hears := s.linked(up.h.name, p.h.name)
	switch {
	case st.gone && hears || time.Since(st.heard) > silence:
		p.hangUp()
		return
	case st.gone || !hears || up.h.dead || up.h.frozen():
		return
	}
	if last := len(p.wal) - 1; last >= len(up.wal) || p.wal[last] != up.wal[last] {
		s.violate("%s, at %s, streams from %s, at %s, and has other WAL", p.h.name, p.position(), up.h.name, up.position())
		return
	}
	if rest := up.durable() - len(p.wal); rest > 0 && !s.lags[p.h.name] && s.dice.chance(0.8) {
		n := len(p.wal) + 1 + s.dice.below(rest)
		p.tornRecord = false
		p.unflushed += n - len(p.wal)
		p.wal = append(p.wal, up.wal[len(p.wal):n]...)
		if tl := up.timelineAt(n); tl != p.timeline {
			p.timeline, p.history = tl, before(up.history, tl)
		}
	}
	if s.linked(p.h.name, up.h.name) {
		st.heard = time.Now()
		if s.dice.chance(0.8) {
			st.confirmed, st.sent = st.sent, p.durable()
		}
	}
}

// connect connects if PostgreSQL would: there is a slot, and the standby has not diverged.
func (s *simulation) connect(p *fakePG) {
	u := s.hosts[p.upstream]
	if u == nil || u == p.h || p.replaying() || u.dead || u.frozen() || !u.pg.running || u.pg.stopping || !s.dice.chance(0.3) ||
		!s.linked(p.h.name, u.name) || !s.linked(u.name, p.h.name) {
		return
	}
	here := wal.Position{Timeline: p.timeline, LSN: wal.LSN(len(p.wal) * recordSize)}
	if !u.pg.sendsTo(p) {
		return
	}
	if !u.pg.history.Contains(u.pg.timeline, here) || len(p.wal) > u.pg.durable() {
		// It is admitted anyway, reports its position, and stops at the fork point.
		if begins := p.timeline == u.pg.timeline || slices.ContainsFunc(u.pg.history, func(f wal.Fork) bool { return f.Timeline == p.timeline }); begins && u.pg.primary {
			u.pg.countConfirmations(p.h.name, p.durable())
			s.count("standbys admitted with diverged WAL")
		}
		return
	}
	p.in = &stream{from: u.pg, to: p, heard: time.Now()}
	if u.pg.out == nil {
		u.pg.out = map[string]*stream{}
	}
	u.pg.out[p.h.name] = p.in
}

// send notices standbys that have left. A standby's last report may arrive after that.
func (s *simulation) send(p *fakePG) {
	for _, name := range s.names {
		st, connected := p.out[name]
		if !connected {
			continue
		}
		if st.left && s.linked(name, p.h.name) && s.dice.chance(0.5) {
			st.confirmed = max(st.confirmed, st.sent)
			delete(p.out, name)
		} else if time.Since(st.heard) > silence {
			delete(p.out, name)
		}
	}
}
