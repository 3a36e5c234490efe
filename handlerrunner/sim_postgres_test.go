package handlerrunner

import (
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// postgresFaults are the ways in which a healthy PostgreSQL or application is slow.
func postgresFaults() []fault {
	return []fault{
		{"checkpoints do not end", 4, func(_ *simulation, h *host, _ *dice) func() {
			h.pg.checkpointHangs = true
			return func() { h.pg.checkpointHangs = false }
		}},
		{"a change of the quorum times out", 4, func(_ *simulation, h *host, d *dice) func() { h.pg.failQuorums += 1 + d.below(2); return nil }},
		{"replay lags", 3, func(_ *simulation, h *host, d *dice) func() {
			if !h.pg.primary {
				h.pg.lagBy(d.upTo([]time.Duration{time.Second, 5 * time.Second, 45 * time.Second}[d.below(3)]))
			}
			return nil
		}},
		{"a query blocks replay", 3, func(_ *simulation, h *host, _ *dice) func() {
			h.pg.conflict = !h.pg.primary
			return func() { h.pg.conflict = false }
		}},
		{"the primary has raised a limit", 3, func(s *simulation, _ *host, _ *dice) func() { s.raiseLimit(); return nil }},
		{"power cut inside a record", 3, (*simulation).cutInsideRecord},
		{"leader unit does not stop", 3, func(_ *simulation, h *host, _ *dice) func() {
			h.leaderUnitHangs = true
			return func() { h.leaderUnitHangs = false }
		}},
		{"a bad release that stays", 2, func(s *simulation, _ *host, _ *dice) func() {
			for _, h := range s.hosts {
				s.breakUnit(h, alwaysUnit)
			}
			return nil
		}},
	}
}

// cutInsideRecord cuts the power of a host while its standbys have an incomplete record.
func (s *simulation) cutInsideRecord(h *host, _ *dice) func() {
	for _, other := range s.hosts {
		if other.pg.connected() == h.pg {
			other.pg.tornRecord = true
		}
	}
	s.cutPower(h)
	return func() { s.powerOn(h) }
}

// checkCloneIsNeeded fails for a clone of a standby that only has WAL left to replay.
func (s *simulation) checkCloneIsNeeded(p, from *fakePG) {
	if p.complete && !p.divergedFrom(from) && (p.remaining() > 0 && p.backlog > missingWALAfter || p.tornRecord && p.notDiverged) {
		s.violate("a needless clone: %s had only WAL left to replay, or a part of a record", p.h.name)
	}
}

// operatorFaults are drastic things that an operator does to a healthy cluster.
func operatorFaults() []fault {
	return []fault{
		{"sync_mode changed", 3, func(s *simulation, _ *host, _ *dice) func() {
			if other, ok := map[cluster.SyncMode]string{cluster.Strict: "available", cluster.Available: "strict"}[s.reg.view.SyncMode()]; ok {
				s.reg.view.Info.Options = s.reg.view.Info.Options.With(cluster.Options{"sync_mode": other})
				s.reg.touch()
			}
			return nil
		}},
		{"active node removed", 3, func(s *simulation, _ *host, _ *dice) func() {
			if v := s.reg.view; s.notConverged() == "" && len(v.Sync.Members) == len(v.Nodes)-1 && len(v.Nodes) > 2 && len(v.Removed) == 0 {
				s.count("active nodes removed")
				s.removeMember(v.Leader.Node)
			}
			return nil
		}},
	}
}
