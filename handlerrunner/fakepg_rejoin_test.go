package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// begin starts a copy from node. That node must have published that it is ready, because a node
// that is still promoting may yet be replaced.
func (p *fakePG) begin(node cluster.Upstream, rewind bool) {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if l := p.h.w.reg.view.Leader; p.h.w.sim == nil && (l.Node != node.Name || !l.HasPromoted()) {
		p.h.w.violation("%s is rebuilt from %q, which is not a ready active node", p.h.name, node.Name)
	}
	if rewind {
		p.complete = false
	}
}

// origin is the source of a copy.
func (p *fakePG) origin(node cluster.Upstream) (*fakePG, error) {
	u := p.h.w.hosts[node.Name]
	if u == nil || u.dead || !p.h.reaches(u) || u.frozen() || !u.pg.running || !u.pg.primary || u.pg.firewalled ||
		p.h.w.sim != nil && !p.h.w.sim.linked(p.h.name, node.Name) {
		return nil, fmt.Errorf("%q cannot be reached, or is no primary", node.Name)
	}
	return u.pg, nil
}

func (p *fakePG) take(from *fakePG, in cluster.FencingToken) {
	p.slots = nil // neither pg_basebackup nor pg_rewind brings any, or leaves any
	p.wal, p.timeline, p.history = slices.Clone(from.wal[:len(from.wal)-from.unflushed]), from.timeline, slices.Clone(from.history)
	p.unflushed, p.replay = 0, replay{}
	p.complete, p.walRemoved, p.upstream, p.through = true, false, from.h.name, in
}

func (p *fakePG) Rewind(ctx context.Context, source cluster.Upstream, _ func(string)) error {
	if p.refusedRewinds > 0 {
		p.refusedRewinds--
		return cluster.ErrNoSource
	}
	p.begin(source, true)
	if err := p.h.elapse(ctx, 200*time.Millisecond+p.checkpointOf(source)); err != nil {
		return err
	}
	return p.rewound(source)
}

// checkpointOf returns how long a rewind waits for the checkpoint on its source.
func (p *fakePG) checkpointOf(source cluster.Upstream) time.Duration {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if from, err := p.origin(source); err == nil {
		return from.checkpoints
	}
	return 0
}

// rewound finishes a rewind, which may fail.
func (p *fakePG) rewound(source cluster.Upstream) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	from, err := p.origin(source)
	switch {
	case err != nil:
		return err
	case p.running:
		return errors.New("the server runs")
	case p.failRewinds > 0:
		p.failRewinds--
		return errors.New("rewind failed half way")
	case p.wasteRewinds > 0:
		p.wasteRewinds--
		p.complete = true
		return nil
	case p.timeline == from.timeline:
		return errors.New("nothing to rewind in a directory that has diverged")
	case !p.divergedFrom(from):
		p.complete, p.notDiverged = true, true
		return cluster.ErrNotDiverged
	}
	if p.h.w.sim != nil {
		p.h.w.sim.checkRewind(p, from)
	}
	p.take(from, source.FencingToken)
	p.inconsistent = p.h.w.sim == nil
	return nil
}

func (p *fakePG) Clone(ctx context.Context, source cluster.Upstream, progress func(string)) error {
	p.begin(source, false)
	progress("cloning from " + source.Name)
	if err := p.h.elapse(ctx, time.Second); err != nil {
		return err
	}
	p.setCloning(true)
	defer p.setCloning(false)
	hangs := p.cloneHangs
	p.cloneHangs = false
	for left := p.slowClone; left > 0 || hangs; left -= time.Second {
		if err := errors.Join(p.h.elapse(ctx, time.Second), p.checkSource(ctx, source)); err != nil {
			return err
		}
		if !hangs {
			progress(left.String() + " left")
		}
	}
	return p.cloned(source)
}

func (p *fakePG) setCloning(is bool) {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	p.cloning = is
}

// checkSource fails if the source of a copy has restarted. It waits while that server is frozen,
// because its kernel keeps the connection open.
func (p *fakePG) checkSource(ctx context.Context, source cluster.Upstream) error {
	if err := p.h.w.waitUntil(ctx, func() bool { return !p.h.w.hosts[source.Name].pg.frozen }); err != nil {
		return err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	from, err := p.origin(source)
	if err == nil && from.slotToken != source.FencingToken {
		return errors.New("the connection was lost")
	}
	return err
}

// cloned replaces the data directory with the clone.
func (p *fakePG) cloned(source cluster.Upstream) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	from, err := p.origin(source)
	switch {
	case err != nil:
		return err
	case p.running:
		return errors.New("the server runs")
	case p.failClones > 0:
		p.failClones--
		return errors.New("the disk is full")
	}
	if p.h.w.sim != nil {
		p.h.w.sim.checkCloneIsNeeded(p, from)
		p.h.w.sim.setAside(p)
	}
	p.take(from, source.FencingToken)
	p.inconsistent = p.h.w.sim == nil
	return nil
}
