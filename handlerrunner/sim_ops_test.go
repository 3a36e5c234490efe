package handlerrunner

import (
	"context"
	"slices"
	"strconv"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// This file holds what operators do.

// handOver asks the active node to hand over.
func (s *simulation) handOver(d *dice) {
	from := s.hosts[s.reg.view.Leader.Node]
	target := s.names[d.below(len(s.names))]
	if from == nil || from.handler == nil {
		return
	}
	handler := from.handler
	s.running.Go(func() {
		time.Sleep(time.Nanosecond) // after the call that a timed fault has interrupted
		ctx, cancel := context.WithTimeout(s.ctx, 20*time.Second)
		defer cancel()
		err := handler.HandOver(ctx, target, "", false)
		s.record(from.name, "hand-over to %s: %v", target, err)
	})
}

// setOption changes an option of a node until the fault is over.
func (s *simulation) setOption(h *host, d *dice) func() {
	n, member := s.reg.view.Nodes[h.name]
	if !member {
		return nil
	}
	o := cluster.Options{"no_failover": "true"}
	if d.chance(0.5) {
		o = cluster.Options{"priority": strconv.Itoa(d.below(200))}
	}
	set := func(o cluster.Options) {
		if n, member = s.reg.view.Nodes[h.name]; member {
			n.Options = o
			s.reg.view.Nodes[h.name] = n
		}
		s.reg.touch()
	}
	set(o)
	return func() { set(nil) }
}

// remove takes a standby or a witness out of the cluster, once.
func (s *simulation) remove(h *host) {
	v := s.reg.view
	if len(without(v.Managers(), h.name)) < 2 || len(v.Removed) > 0 || slices.Contains([]string{v.Elected.Node, v.Leader.Node, v.Sync.Active}, h.name) {
		return
	}
	s.removeMember(h.name)
}

func (s *simulation) removeMember(name string) {
	delete(s.reg.view.Nodes, name)
	s.reg.view.Removed[name] = cluster.Tombstone{Node: name}
	s.reg.touch()
}

// addOne joins a new node through the active node, once.
func (s *simulation) addOne() {
	l := s.reg.view.Leader
	if source := s.hosts[l.Node]; len(s.names) > s.nodes+len(s.witnesses) || !l.Held || !l.Ready || !source.pg.primary || source.dead {
		return
	}
	name := string(rune('a' + len(s.names)))
	h := s.newHost(name, cluster.Manager)
	h.pg.take(s.hosts[l.Node].pg, l.Epoch.FencingToken())
	s.bootLocked(h)
	s.reg.touch()
}

// pause pauses the cluster. Most seeds resume it later.
func (s *simulation) pause() func() {
	if s.reg.down || s.reg.view.Info.Paused != nil {
		return nil
	}
	s.setPause(&cluster.Pause{By: "operator"})
	return func() {
		if !s.paused {
			s.setPause(nil)
		}
	}
}

func (s *simulation) setPause(p *cluster.Pause) {
	info := *s.reg.view.Info
	info.Paused = p
	s.reg.view.Info = &info
	s.reg.touch()
}

// shutDown shuts a host down cleanly and boots it again. If the preparation takes too long, the
// shutdown is canceled.
func (s *simulation) shutDown(h *host) func() {
	handler, p, stays := h.handler, s.procs[h.name], false
	if handler == nil {
		return nil
	}
	s.running.Go(func() {
		time.Sleep(time.Nanosecond) // after the call that a timed fault has interrupted
		ctx, cancel := context.WithTimeout(s.ctx, 20*time.Second)
		defer cancel()
		handler.PrepareShutdown(ctx, true)
		s.mu.Lock()
		defer s.mu.Unlock()
		if !stays && !p.gone {
			s.record(h.name, "goes down")
			s.cutPower(h)
		}
	})
	return func() {
		if stays = true; p.gone {
			s.powerOn(h)
			return
		}
		s.running.Go(func() { handler.PrepareShutdown(s.ctx, false) })
	}
}
