package handlerrunner

import (
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

// fault is a failure of a host or of the cluster. It runs under the world's lock. Some faults end
// after a while.
type fault struct {
	name   string
	weight int
	begin  func(s *simulation, h *host, d *dice) (end func())
}

func faults() []fault { return slices.Concat(hostFaults(), postgresFaults(), operatorFaults()) }

func hostFaults() []fault {
	return []fault{
		{"power cut", 12, func(s *simulation, h *host, _ *dice) func() { s.cutPower(h); return func() { s.powerOn(h) } }},
		{"handler killed", 8, func(s *simulation, h *host, _ *dice) func() { s.kill(h); return func() { s.powerOn(h) } }},
		{"PostgreSQL killed", 8, func(s *simulation, h *host, _ *dice) func() { h.pg.stop(false); return nil }},
		{"freeze", 12, func(s *simulation, h *host, _ *dice) func() { return s.freeze(h) }},
		{"handler freezes", 8, func(s *simulation, h *host, _ *dice) func() { return s.freezeHandler(h) }},
		{"one-way cut", 8, func(s *simulation, h *host, d *dice) func() {
			return s.cut(link{h.name, s.names[d.below(len(s.names))]})
		}},
		{"cut between two", 5, func(s *simulation, h *host, d *dice) func() {
			other := s.names[d.below(len(s.names))]
			return s.cut(link{h.name, other}, link{other, h.name})
		}},
		{"isolated", 8, func(s *simulation, h *host, _ *dice) func() { return s.isolate(h.name, true, true) }},
		{"sends nothing", 4, func(s *simulation, h *host, _ *dice) func() { return s.isolate(h.name, true, false) }},
		{"receives nothing", 4, func(s *simulation, h *host, _ *dice) func() { return s.isolate(h.name, false, true) }},
		{"cut off from Consul", 8, func(s *simulation, h *host, _ *dice) func() {
			return s.cut(link{h.name, consul}, link{consul, h.name})
		}},
		{"Consul's replies are lost", 4, func(s *simulation, h *host, _ *dice) func() { return s.cut(link{consul, h.name}) }},
		{"bad network", 8, func(s *simulation, _ *host, d *dice) func() {
			s.loss += 0.2
			return func() { s.loss = max(0, s.loss-0.2) }
		}},
		{"Consul is down", 6, func(s *simulation, _ *host, _ *dice) func() { s.raft.stops++; return func() { s.raft.stops-- } }},
		{"session dropped", 5, func(s *simulation, _ *host, _ *dice) func() {
			s.reg.drop(s.reg.view.Leader.Session)
			s.droppedAt = time.Now()
			return nil
		}},
		{"a failed check is reported late", 3, func(s *simulation, h *host, _ *dice) func() { s.reg.reportLate(h); return nil }},
		{"checks expire", 4, func(_ *simulation, h *host, _ *dice) func() { // the agent was frozen
			h.expired = true
			return func() { h.expired = false }
		}},
		{"unit broken", 3, func(s *simulation, h *host, _ *dice) func() { return s.breakUnit(h, alwaysUnit) }},
		{"PostgreSQL does not stop", 5, func(s *simulation, h *host, _ *dice) func() { return s.breakUnit(h, pgUnit) }},
		{"slow disk", 5, func(s *simulation, h *host, _ *dice) func() {
			s.slow[h.name] = true
			return func() { s.slow[h.name] = false }
		}},
		{"state cannot be written", 4, func(s *simulation, h *host, _ *dice) func() { return s.refuseState(h) }},
		{"promotion fails", 4, func(s *simulation, h *host, d *dice) func() { h.pg.failPromotes += 1 + d.below(2); return nil }},
		{"rewind fails", 3, func(s *simulation, h *host, _ *dice) func() { h.pg.failRewinds++; return nil }},
		{"clone fails", 3, func(s *simulation, h *host, _ *dice) func() { h.pg.failClones++; return nil }},
		{"clock jumps", 3, func(s *simulation, h *host, _ *dice) func() { // timestamps become too old, or lie in the future
			s.noVerdict[h.name] = true
			return func() { s.noVerdict[h.name] = false }
		}},
		{"one standby is away, the others lag", 3, func(s *simulation, h *host, _ *dice) func() { return s.shrinkSyncSet(h) }},
		{"handler freezes, another is cut off from Consul", 3, func(s *simulation, h *host, d *dice) func() {
			other := s.names[d.below(len(s.names))]
			wake, heal := s.freezeHandler(h), s.cut(link{other, consul}, link{consul, other})
			return func() {
				if wake != nil {
					wake()
				}
				heal()
			}
		}},
		{"partition", 14, func(s *simulation, _ *host, d *dice) func() { return s.partition(d) }},
		{"clients are idle", 4, func(s *simulation, h *host, _ *dice) func() { h.idle = true; return func() { h.idle = false } }},
		{"watcher killed", 4, func(s *simulation, h *host, _ *dice) func() { return s.killWatcher(h) }},
		{"disk full", 4, func(s *simulation, h *host, _ *dice) func() {
			h.pg.disk = "is full: 3 MB are free"
			return func() { h.pg.disk = "" }
		}},
		{"export fails", 3, func(s *simulation, h *host, _ *dice) func() { h.pg.failExports++; return nil }},
		{"paused", 5, func(s *simulation, _ *host, _ *dice) func() { return s.pause() }},
		{"clean shutdown", 5, func(s *simulation, h *host, _ *dice) func() { return s.shutDown(h) }},
		{"hand-over", 8, func(s *simulation, _ *host, d *dice) func() { s.handOver(d); return nil }},
		{"option", 4, func(s *simulation, h *host, d *dice) func() { return s.setOption(h, d) }},
		{"removed", 2, func(s *simulation, h *host, _ *dice) func() { s.remove(h); return nil }},
		{"added", 2, func(s *simulation, _ *host, _ *dice) func() { s.addOne(); return nil }},
	}
}

// moments are the calls at which a timed fault may begin.
var moments = []string{
	"SetElected", "Acquire", "Bind", "SetSync", "Update", "Renew", "Release", "View", "watch",
	"Slots", "SetQuorum", "AllowClients", "Promote", "Checkpoint", "PG.Detach", "Follow", "History", "Final", "Observe",
	"Rewind", "rewinding", "cloning", "Start " + pgUnit, "Stop " + pgUnit, "Kill " + pgUnit,
	"Detach a", "Detach b", "Detach c", "Report a", "Report b", "ConfirmActive b", "ConfirmActive c",
	"journal lock", "journal promoted", "journal writable", "journal elected", "journal state", "journal handover",
}

// minorityMoments are the calls during and after a partition.
var minorityMoments = []string{
	"MinorityVote a", "MinorityVote b", "MinorityVote c", "SkipTimelines", "Keep", "journal minority",
	"Claim a", "Claim b", "LastCommit", "LastWrite b", "LastWrite c",
	"journal heal", "Export", "journal rewind", "journal clone", "journal failback",
}

// timedFault is a fault that begins when a handler reaches a certain call.
type timedFault struct {
	moment string
	on     string // host; empty: any
	fault  fault
	lasts  time.Duration
}

func pick(d *dice) fault {
	sum := 0
	for _, f := range faults() {
		sum += f.weight
	}
	n := d.below(sum)
	for _, f := range faults() {
		if n -= f.weight; n < 0 {
			return f
		}
	}
	return fault{}
}

func faultOf(name string) fault {
	return faults()[slices.IndexFunc(faults(), func(f fault) bool { return f.name == name })]
}

// nemesis injects one fault after another, and arms timed faults.
func (s *simulation) nemesis() {
	d := diceOf(s.seed, "nemesis", 0)
	_ = wait.Sleep(s.ctx, d.upTo(3*time.Second))
	over := time.Now()
	if d.chance(0.5) { // a long partition, during which all other faults happen
		s.mu.Lock()
		lasts := s.reg.view.Options("").Duration("minority_after") + d.between(2*time.Second, 14*time.Second)
		s.begin(faultOf("partition"), s.hosts[s.names[0]], lasts, d)
		over = time.Now().Add(lasts)
		s.mu.Unlock()
		_ = wait.Sleep(s.ctx, d.upTo(lasts))
	}
	defer func() {
		if d.chance(0.7) {
			_ = wait.Sleep(s.ctx, time.Until(over)+d.upTo(time.Second))
		}
	}()
	for range 2 + d.below(8) {
		s.mu.Lock()
		lasts := d.between(20*ms, []time.Duration{200 * ms, time.Second, 4 * time.Second, 7 * time.Second}[d.below(4)])
		f, on := pick(d), s.hosts[s.names[d.below(len(s.names))]]
		if active := s.hosts[s.reg.view.Elected.Node]; d.chance(0.4) && active != nil {
			on = active
		}
		if f.name == "partition" || f.name == "clients are idle" || f.name == "leader unit does not stop" {
			lasts = d.between(time.Second, 16*time.Second)
		}
		if d.chance(0.5) {
			at := moments
			if d.chance(0.3) {
				at = minorityMoments
			}
			a := timedFault{[]string{"before ", "after "}[d.below(2)] + at[d.below(len(at))], "", f, lasts}
			s.timedFaults = append(s.timedFaults, a)
			s.record("", "armed: %s %s", f.name, a.moment)
		} else {
			s.begin(f, on, lasts, d)
		}
		s.mu.Unlock()
		if wait.Sleep(s.ctx, d.upTo([]time.Duration{100 * ms, time.Second, 3 * time.Second}[d.below(3)])) != nil {
			return
		}
	}
}

// begin starts a fault and schedules its end. The world is locked.
func (s *simulation) begin(f fault, on *host, lasts time.Duration, d *dice) {
	if s.faultsOver {
		return
	}
	s.record(on.name, "FAULT: %s, for %s", f.name, lasts.Round(ms))
	s.count("fault: " + f.name)
	end := f.begin(s, on, d)
	if end == nil {
		return
	}
	s.after(lasts, func() {
		s.record(on.name, "over: %s", f.name)
		end()
	})
}

// trigger begins the timed fault that waits for a call, if there is one.
func (s *simulation) trigger(p *proc, moment string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.timedFaults) == 0 || p.gone || s.faultsOver {
		return
	}
	i := slices.IndexFunc(s.timedFaults, func(a timedFault) bool {
		return a.moment == moment && (a.on == "" || a.on == p.name)
	})
	if i < 0 {
		return
	}
	a := s.timedFaults[i]
	s.timedFaults = slices.Delete(s.timedFaults, i, i+1)
	s.record(p.name, "%s:", moment)
	s.begin(a.fault, p.host, a.lasts, diceOf(s.seed, moment, uint64(i)))
}

// endFaults ends all faults and restarts every member.
func (s *simulation) endFaults() {
	s.mu.Lock()
	s.faultsOver, s.timedFaults = true, nil
	s.record("", "the faults are over")
	for id := 1; id <= s.nth; id++ {
		if end := s.ends[id]; end != nil {
			delete(s.ends, id)
			end()
		}
	}
	s.loss = 0
	for _, name := range s.names {
		pg := s.hosts[name].pg
		pg.failPromotes, pg.failRewinds, pg.failClones, pg.failExports, pg.failQuorums = 0, 0, 0, 0, 0
		s.powerOn(s.hosts[name])
	}
	s.reg.touch()
	s.mu.Unlock()
}

func (s *simulation) cutPower(h *host) {
	if h.dead {
		return
	}
	s.kill(h)
	h.dead = true
	if h.thaw != nil {
		close(h.thaw)
		h.thaw = nil
	}
	h.pg.cutTo(h.pg.durable())
	h.pg.stop(false)
	clear(h.units.up)
	s.checkNothingLost()
}

// powerOn starts whatever is down on a host.
func (s *simulation) powerOn(h *host) {
	if h.handler == nil && s.ctx.Err() == nil {
		s.bootLocked(h)
	}
}

// shrinkSyncSet shrinks the sync set to standbys that have not caught up, and kills the active node
// as soon as that set is published.
func (s *simulation) shrinkSyncSet(away *host) func() {
	active := s.reg.view.Leader.Node
	if away.name == active || s.hosts[active] == nil {
		return nil
	}
	heal := s.isolate(away.name, true, true)
	for _, name := range s.names {
		s.lags[name] = name != active && name != away.name
	}
	s.timedFaults = append(s.timedFaults, timedFault{"after SetSync", active, faultOf("power cut"), 3 * time.Second})
	return func() {
		heal()
		clear(s.lags)
	}
}

func (s *simulation) freeze(h *host) func() {
	if h.dead || h.thaw != nil {
		return nil
	}
	thaw := make(chan struct{})
	h.thaw = thaw
	return func() {
		if h.thaw == thaw {
			close(thaw)
			h.thaw = nil
		}
	}
}

func (s *simulation) freezeHandler(h *host) func() {
	if s.frozenHandlers[h.name] != nil {
		return nil
	}
	thaw := make(chan struct{})
	s.frozenHandlers[h.name] = thaw
	return func() { close(thaw); delete(s.frozenHandlers, h.name) }
}

func (s *simulation) cut(links ...link) func() {
	for _, l := range links {
		if l.from != l.to {
			s.cuts[l]++
		}
	}
	return func() {
		for _, l := range links {
			if l.from != l.to {
				s.cuts[l]--
			}
		}
	}
}

func (s *simulation) isolate(name string, out, in bool) func() {
	var links []link
	for _, other := range append(slices.Clone(s.names), consul, outside) {
		if out {
			links = append(links, link{name, other})
		}
		if in {
			links = append(links, link{other, name})
		}
	}
	return s.cut(links...)
}

// partition cuts a few hosts off. If Consul runs elsewhere, the others still reach it. Sometimes
// one partition gets no writes.
func (s *simulation) partition(d *dice) func() {
	rest := slices.Clone(s.names)
	var minority []string
	for range 1 + d.below(max(1, len(rest)/2)) {
		i := d.below(len(rest))
		minority, rest = append(minority, rest[i]), slices.Delete(rest, i, i+1)
	}
	var links []link
	for _, name := range minority {
		for _, other := range append(slices.Clone(rest), consul) {
			if other != consul || !s.raft.hosted {
				links = append(links, link{name, other}, link{other, name})
			}
		}
	}
	idle := [][]string{rest, rest, minority, nil, nil, nil}[d.below(6)]
	for _, name := range idle {
		s.hosts[name].idle = true
	}
	s.record("", "%v is cut off from %v; idle: %v", minority, rest, idle)
	heal, quiet := s.cut(links...), d.upTo(8*time.Second)
	return func() {
		heal()
		s.after(quiet, func() {
			for _, name := range idle {
				s.hosts[name].idle = false
			}
		})
	}
}

// after does something later, or when the faults are over. The world is locked.
func (s *simulation) after(delay time.Duration, do func()) {
	if s.faultsOver {
		do()
		return
	}
	s.nth++
	id := s.nth
	s.ends[id] = do
	s.running.Go(func() {
		_ = wait.Sleep(s.ctx, delay)
		s.mu.Lock()
		defer s.mu.Unlock()
		if do := s.ends[id]; do != nil {
			delete(s.ends, id)
			do()
			s.reg.touch()
		}
	})
}

func (s *simulation) breakUnit(h *host, unit string) func() {
	if h.units.stuck[unit] {
		return nil
	}
	h.units.stuck[unit] = true
	if unit != pgUnit {
		h.units.up[unit] = false
	}
	return func() { h.units.stuck[unit] = false }
}

// refuseState puts a file where the folder of the state files should be.
func (s *simulation) refuseState(h *host) func() {
	dir := filepath.Join(s.dir, h.name)
	if os.Rename(dir, dir+".away") != nil {
		return nil
	}
	_ = os.WriteFile(dir, nil, 0o600)
	s.refused[h.name] = true
	return func() {
		s.refused[h.name] = false
		if err := os.Remove(dir); err != nil {
			s.violate("%v", err)
		}
		if err := os.Rename(dir+".away", dir); err != nil {
			s.violate("%v", err)
		}
		if !h.dead {
			s.powerOn(h)
		}
	}
}
