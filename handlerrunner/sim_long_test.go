package handlerrunner

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// longFault plays, in some seeds, faults that take too long or too many steps to occur by
// chance. Each begins on a cluster that has recovered from the others.
func (s *simulation) longFault(d *dice) {
	s.playOneOf(d, 0.1, s.restoreConsul, s.forcePromotion, s.cutFromConsul, s.cutWithEmptySyncSet, s.replayForLong, s.healWithSlowUnit)
	s.playOneOf(d, 0.04, s.handOverWithOtherLibc, s.handOverWithHangingUnit, s.switchAsync,
		s.interruptChangeOfK)
}

func (s *simulation) playOneOf(d *dice, chance float64, plays ...func(*dice)) {
	if s.failed() == "" && d.chance(chance) {
		plays[d.below(len(plays))](d)
		s.relax()
		s.recover()
	}
}

// step changes the world, and lets time pass.
func (s *simulation) step(name string, wait time.Duration, change func(active *host, standbys []*host)) {
	s.mu.Lock()
	s.record("", "FAULT: %s", name)
	s.count("long fault: " + name)
	var standbys []*host
	for _, name := range without(s.reg.view.Managers(), s.reg.view.Leader.Node) {
		standbys = append(standbys, s.hosts[name])
	}
	change(s.hosts[s.reg.view.Leader.Node], standbys)
	s.mu.Unlock()
	s.wait(wait)
}

// untilRelaxed registers end for relax to call. The world is locked.
func (s *simulation) untilRelaxed(end func()) {
	s.nth++
	s.ends[s.nth] = end
}

func (s *simulation) cutFromConsul(*dice) {
	s.step("the active node is cut off from Consul", 14*time.Second, func(active *host, _ []*host) {
		s.untilRelaxed(s.cut(link{active.name, consul}, link{consul, active.name}))
	})
}

func (s *simulation) cutWithEmptySyncSet(*dice) {
	s.step("no standby streams", 3500*ms, func(_ *host, standbys []*host) {
		for _, h := range standbys {
			h.pg.hangUp()
			h.pg.lagBy(4 * time.Second)
		}
	})
	s.step("the active node is cut off", 15*time.Second, func(active *host, _ []*host) {
		s.untilRelaxed(s.cutOff(active))
	})
}

// cutOff leaves a host only its gateway, so that it is in the minority and not isolated.
func (s *simulation) cutOff(h *host) (heal func()) {
	var links []link
	for _, other := range append(slices.Clone(s.names), consul) {
		links = append(links, link{h.name, other}, link{other, h.name})
	}
	return s.cut(links...)
}

func (s *simulation) healWithSlowUnit(*dice) {
	var heal func()
	s.step("a standby is cut off", 9*time.Second, func(_ *host, standbys []*host) {
		heal, standbys[0].leaderUnitHangs = s.cutOff(standbys[0]), true
		s.untilRelaxed(func() { standbys[0].leaderUnitHangs = false })
	})
	s.step("the cut ends, and a leader unit does not stop", 12*time.Second, func(*host, []*host) { heal() })
}

func (s *simulation) replayForLong(d *dice) {
	s.step("all standbys have much to replay", 5*time.Second, func(active *host, standbys []*host) {
		for _, h := range standbys {
			h.pg.hangUp()
			h.pg.lagBy(d.between(35*time.Second, 45*time.Second))
		}
		if d.chance(0.5) {
			s.cutPower(active)
		}
	})
}

// forcePromotion has an operator promote a standby that lags, while all other databases are down.
func (s *simulation) forcePromotion(d *dice) {
	var chosen *host
	s.step("one standby lags", 500*ms, func(_ *host, standbys []*host) {
		chosen = standbys[d.below(len(standbys))]
		s.lags[chosen.name] = true
	})
	s.step("all other databases stop", 3*time.Second, func(active *host, standbys []*host) {
		clear(s.lags)
		for _, h := range without(append(standbys, active), chosen) {
			s.kill(h)
			h.pg.stop(false)
		}
	})
	s.force(chosen)
	s.wait(5 * time.Second)
}

func (s *simulation) force(h *host) {
	s.record(h.name, "forced promotion: %v", s.procs[h.name].of().Force(s.ctx))
}

// restoreConsul cuts the power of all hosts after a hand-over. Consul comes back from an earlier
// snapshot, and the former active node boots first.
func (s *simulation) restoreConsul(d *dice) {
	var former, last *host
	s.step("a snapshot of Consul and a hand-over", 3*time.Second, func(active *host, _ []*host) {
		s.reg.snapshot, former = s.reg.copy(), active
		s.handOver(d)
	})
	s.recover()
	s.step("the former active node loses power", 500*ms, func(active *host, _ []*host) {
		last = active
		s.cutPower(former)
	})
	if last == former || s.failed() != "" {
		return
	}
	s.step("Consul is restored", 4*time.Second, func(*host, []*host) {
		for _, name := range s.names {
			s.cutPower(s.hosts[name])
		}
		s.reg.restore()
		clear(s.words)
		s.powerOn(former)
	})
	s.relax()
	s.wait(3 * time.Second)
	s.force(last)
}

// handOverToAny lets the active node choose its successor. It reports whether the hand-over has
// ended in time, successfully or not.
func (s *simulation) handOverToAny(limit time.Duration) bool {
	ctx, cancel := context.WithTimeout(s.ctx, limit)
	defer cancel()
	from := s.lastElected()
	s.record(from.name, "hand-over to any standby: %v", from.handler.HandOver(ctx, "", "", false))
	return ctx.Err() == nil
}

// handOverWithOtherLibc expects that a node which sorts text differently loses to a healthy
// standby.
func (s *simulation) handOverWithOtherLibc(*dice) {
	var odd, healthy *host
	s.step("a standby gets another C library", 3*time.Second, func(_ *host, standbys []*host) {
		odd, healthy = standbys[0], standbys[len(standbys)-1]
		odd.pg.collations = "collations differ"
		s.kill(odd)
		s.powerOn(odd)
	})
	s.recover()
	if s.failed() != "" || s.lastElected() == odd || s.lastElected() == healthy || healthy.handler.Report(s.ctx).Warning != "" {
		return
	}
	if s.handOverToAny(2 * time.Second); s.lastElected() == odd {
		s.violate("corrupt indexes: %s is elected with other collations, although %s is healthy", odd.name, healthy.name)
	}
}

func (s *simulation) lastElected() *host {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.hosts[s.reg.view.Elected.Node]
}

// handOverWithHangingUnit expects that a leader unit cannot hold up a hand-over for ever.
func (s *simulation) handOverWithHangingUnit(*dice) {
	s.step("a leader unit will not stop", 0, func(active *host, _ []*host) {
		active.leaderUnitHangs = true
		s.untilRelaxed(func() { active.leaderUnitHangs = false })
	})
	if ended := s.handOverToAny(actionTimeout + 15*time.Second); !ended {
		s.violate("a hand-over does not end")
	}
}

// switchAsync turns synchronous replication on or off, and then cuts the power of the active node.
func (s *simulation) switchAsync(d *dice) {
	s.step("sync_mode changes to or from async", d.upTo(time.Second), func(*host, []*host) {
		mode := "async"
		if s.async() {
			mode = "available"
		}
		s.reg.view.Info.Options = s.reg.view.Info.Options.With(cluster.Options{"sync_mode": mode})
		s.reg.touch()
	})
	s.step("the active node loses power", 4*time.Second, func(active *host, _ []*host) { s.cutPower(active) })
}

// interruptChangeOfK lets the standbys leave one after the other, while changes of the quorum time
// out. In sync_mode available, commits must stop waiting in the end.
func (s *simulation) interruptChangeOfK(*dice) {
	leave := func(standbys []*host) {
		for _, h := range standbys {
			h.pg.hangUp()
			h.pg.lagBy(12 * time.Second)
		}
	}
	var primary *host
	s.step("all standbys but one stop streaming", 3500*ms, func(active *host, standbys []*host) {
		primary, active.pg.failQuorums = active, 1000
		leave(standbys[1:])
	})
	s.step("the last standby stops streaming", 3500*ms, func(_ *host, standbys []*host) { leave(standbys[:1]) })
	s.step("changes of the quorum work again", 2*time.Second, func(*host, []*host) { primary.pg.failQuorums = 0 })
	s.mu.Lock()
	defer s.mu.Unlock()
	if v := s.reg.view; v.SyncMode() == cluster.Available && v.Leader.Node == primary.name && primary.pg.quorum.K > 0 {
		s.violate("commits hang: %s waits for %s, and no standby streams", primary.name, primary.pg.quorum)
	}
}
