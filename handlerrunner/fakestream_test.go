package handlerrunner

import (
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// source returns the server that p streams from, or nil. As in PostgreSQL, only the timeline and
// the LSN count, not the content of the WAL.
func (p *fakePG) source() *fakePG {
	if p.h.w.sim != nil {
		return p.connected()
	}
	u := p.h.w.hosts[p.upstream]
	if u == nil || p.promotesLater || !p.running || p.primary || p.unplugged || p.walRemoved || p.tornSegment || p.remaining() > 0 || p.conflict || p.paused || p.h.frozen() {
		return nil
	}
	s := u.pg
	if time.Now().Before(p.connectsAt) || u.dead || !p.h.reaches(u) || u.frozen() || !s.running || s.firewalled || !s.sendsTo(p) ||
		!s.history.Contains(s.timeline, p.position()) || p.lsn() > s.lsn() {
		return nil
	}
	return s
}

// sendsTo reports whether the server has the slot that the standby uses.
func (s *fakePG) sendsTo(p *fakePG) bool {
	return s.slotToken == p.through && slices.Contains(s.slots, p.h.name)
}

// receive takes what the upstream has.
func (p *fakePG) receive() (moved bool) {
	s := p.source()
	if s != nil {
		p.inconsistent = false
	}
	if s != nil && s.tornSegment {
		p.wal, p.tornRecord, p.tornSegment = slices.Clone(s.wal), true, true
		p.h.w.note(p.h.name, "receives a torn record")
		return true
	}
	if s == nil || p.stalled || time.Now().Before(p.resentAt) || p.lsn() == s.lsn() && p.timeline == s.timeline {
		return false
	}
	p.wal, p.tornRecord = append(p.wal, s.wal[len(p.wal):]...), false
	p.timeline, p.history = s.timeline, slices.Clone(s.history)
	return true
}

func (p *fakePG) standbys() (out []cluster.Downstream) {
	if p.h.w.sim != nil {
		return p.downstreams()
	}
	for _, name := range p.h.w.sorted() {
		if s := p.h.w.hosts[name].pg; s.source() == p {
			out = append(out, cluster.Downstream{Name: name, Flushed: s.lsn(), Replayed: s.lsn()})
		} else if s.cloning && !s.h.dead {
			out = append(out, cluster.Downstream{Name: cluster.CloneName, Flushed: p.lsn()})
		}
	}
	return out
}

// divergedFrom reports whether p has WAL that u lacks.
func (p *fakePG) divergedFrom(u *fakePG) bool {
	last := len(p.wal) - 1
	return last >= len(u.wal) || last >= 0 && p.wal[last] != u.wal[last]
}
