package handlerrunner

import (
	"slices"
	"time"
)

// longFault plays, in some seeds, one fault that takes too long or too many steps to come about by
// chance. It begins on a cluster that has recovered from the others.
func (s *simulation) longFault(d *dice) {
	plays := []func(*dice){s.restoreConsul, s.forcePromotion, s.cutFromConsul, s.cutWithEmptySyncSet, s.replayForLong, s.healWithSlowUnit}
	if s.failed() == "" && d.chance(0.1) {
		plays[d.below(len(plays))](d)
		s.relax()
		s.recover()
	}
}

// step changes the world, and lets time pass.
func (s *simulation) step(name string, wait time.Duration, change func(active *host, standbys []*host)) {
	s.mu.Lock()
	s.tell("", "FAULT: %s", name)
	s.count("long fault: " + name)
	var standbys []*host
	for _, name := range without(s.reg.view.Managers(), s.reg.view.Leader.Node) {
		standbys = append(standbys, s.hosts[name])
	}
	change(s.hosts[s.reg.view.Leader.Node], standbys)
	s.mu.Unlock()
	s.wait(wait)
}

// untilRelaxed has relax call end. The world is locked.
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
	s.tell(h.name, "forced promotion: %v", s.procs[h.name].of().Force(s.ctx))
}

// restoreConsul cuts the power of all hosts after a hand-over. Consul comes back from a snapshot of
// before, and the former active node boots first.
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
