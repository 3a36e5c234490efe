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
	s.playOneOf(d, 0.15, s.revertHost)
}

func (s *simulation) playOneOf(d *dice, chance float64, plays ...func(*dice)) {
	if s.failed() == "" && d.chance(chance) {
		plays[d.below(len(plays))](d)
		s.endFaults()
		s.checkRecovers()
	}
}

// injectAndWait changes the world, and lets time pass.
func (s *simulation) injectAndWait(name string, wait time.Duration, change func(active *host, standbys []*host)) {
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

// atEndOfFaults registers end for endFaults to call. The world is locked.
func (s *simulation) atEndOfFaults(end func()) {
	s.nth++
	s.ends[s.nth] = end
}

func (s *simulation) cutFromConsul(*dice) {
	s.injectAndWait("the active node is cut off from Consul", 14*time.Second, func(active *host, _ []*host) {
		s.atEndOfFaults(s.cut(link{active.name, consul}, link{consul, active.name}))
	})
}

func (s *simulation) cutWithEmptySyncSet(*dice) {
	s.injectAndWait("no standby streams", 3500*ms, func(_ *host, standbys []*host) {
		for _, h := range standbys {
			h.pg.hangUp()
			h.pg.lagBy(4 * time.Second)
		}
	})
	s.injectAndWait("the active node is cut off", 15*time.Second, func(active *host, _ []*host) {
		s.atEndOfFaults(s.cutOff(active))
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
	s.injectAndWait("a standby is cut off", 9*time.Second, func(_ *host, standbys []*host) {
		heal, standbys[0].leaderUnitHangs = s.cutOff(standbys[0]), true
		s.atEndOfFaults(func() { standbys[0].leaderUnitHangs = false })
	})
	s.injectAndWait("the cut ends, and a leader unit does not stop", 12*time.Second, func(*host, []*host) { heal() })
}

func (s *simulation) replayForLong(d *dice) {
	s.injectAndWait("all standbys have much to replay", 5*time.Second, func(active *host, standbys []*host) {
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
	s.injectAndWait("one standby lags", 500*ms, func(_ *host, standbys []*host) {
		chosen = standbys[d.below(len(standbys))]
		s.lags[chosen.name] = true
	})
	s.injectAndWait("all other databases stop", 3*time.Second, func(active *host, standbys []*host) {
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
	s.record(h.name, "forced promotion: %v", s.procs[h.name].currentHandler().Force(s.ctx))
}

// restoreConsul cuts the power of all hosts after a hand-over. Consul comes back from an earlier
// snapshot, and the former active node boots first.
func (s *simulation) restoreConsul(d *dice) {
	var former, last *host
	s.injectAndWait("a snapshot of Consul and a hand-over", 3*time.Second, func(active *host, _ []*host) {
		s.reg.snapshot, former = s.reg.copy(), active
		s.handOver(d)
	})
	s.checkRecovers()
	s.injectAndWait("the former active node loses power", 500*ms, func(active *host, _ []*host) {
		last = active
		s.cutPower(former)
	})
	if last == former || s.failed() != "" {
		return
	}
	s.injectAndWait("Consul is restored", 4*time.Second, func(*host, []*host) {
		for _, name := range s.names {
			s.cutPower(s.hosts[name])
		}
		s.reg.restore()
		clear(s.promises)
		s.powerOn(former)
	})
	s.endFaults()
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
	s.injectAndWait("a standby gets another C library", 3*time.Second, func(_ *host, standbys []*host) {
		odd, healthy = standbys[0], standbys[len(standbys)-1]
		odd.pg.collations = "collations differ"
		s.kill(odd)
		s.powerOn(odd)
	})
	s.checkRecovers()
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
	s.injectAndWait("a leader unit will not stop", 0, func(active *host, _ []*host) {
		active.leaderUnitHangs = true
		s.atEndOfFaults(func() { active.leaderUnitHangs = false })
	})
	if ended := s.handOverToAny(actionTimeout + 15*time.Second); !ended {
		s.violate("a hand-over does not end")
	}
}

// switchAsync turns synchronous replication on or off, and then cuts the power of the active node.
func (s *simulation) switchAsync(d *dice) {
	s.injectAndWait("sync_mode changes to or from async", d.upTo(time.Second), func(*host, []*host) {
		mode := "async"
		if s.async() {
			mode = "available"
		}
		s.reg.view.Info.Options = s.reg.view.Info.Options.With(cluster.Options{"sync_mode": mode})
		s.reg.touch()
	})
	s.injectAndWait("the active node loses power", 4*time.Second, func(active *host, _ []*host) { s.cutPower(active) })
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
	s.injectAndWait("all standbys but one stop streaming", 3500*ms, func(active *host, standbys []*host) {
		primary, active.pg.failQuorums = active, 1000
		leave(standbys[1:])
	})
	s.injectAndWait("the last standby stops streaming", 3500*ms, func(_ *host, standbys []*host) { leave(standbys[:1]) })
	s.injectAndWait("changes of the quorum work again", 2*time.Second, func(*host, []*host) { primary.pg.failQuorums = 0 })
	s.mu.Lock()
	defer s.mu.Unlock()
	if v := s.reg.view; v.SyncMode() == cluster.Available && v.Leader.Node == primary.name && primary.pg.quorum.K > 0 {
		s.violate("commits hang: %s waits for %s, and no standby streams", primary.name, primary.pg.quorum)
	}
}
