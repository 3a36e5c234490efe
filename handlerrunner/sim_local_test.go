package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	us = time.Microsecond
	ms = time.Millisecond
)

// simPG is a host's fakePG with latency and faults.
type simPG struct {
	*fakePG
	p *proc
}

var (
	_ Postgres = simPG{}
	_ Units    = simUnits{}
)

// call runs one operation on the server, with latency and faults.
func call[T any](ctx context.Context, g simPG, op string, least, most time.Duration, do func(context.Context) (T, error)) (T, error) {
	var none T
	d, err := g.p.enter(ctx, op, least, most)
	if err != nil {
		return none, err
	}
	v, err := do(ctx)
	if err := g.p.leave(d, op); err != nil {
		return none, err
	}
	return v, err
}

func (g simPG) Observe(ctx context.Context) (cluster.Database, error) {
	return call(ctx, g, "Observe", 200*us, 2*ms, g.fakePG.Observe)
}

func (g simPG) Promote(ctx context.Context) (wal.Position, error) {
	began := time.Now()
	if err := g.finishReplay(ctx); err != nil {
		if errors.Is(err, context.DeadlineExceeded) && time.Since(began) > promoteTimeout/2 {
			g.p.s.violate("the promotion of %s times out while it replays", g.p.name)
		}
		return wal.Position{}, err
	}
	return call(ctx, g, "Promote", 10*ms, 150*ms, func(ctx context.Context) (wal.Position, error) {
		g.p.s.mu.Lock()
		g.hangUp()
		g.p.s.mu.Unlock()
		inMinority := false
		if handler := g.p.currentHandler(); handler != nil {
			d := handler.state.get()
			inMinority = d.State == cluster.ActiveMinority
		}
		g.p.s.mu.Lock()
		already := g.primary
		g.inMinority = inMinority
		g.p.s.mu.Unlock()
		pos, err := g.fakePG.Promote(ctx)
		if err == nil && !already {
			g.p.s.onPromoted(g.p.host, inMinority)
		}
		g.p.s.onOpened(g.p.host)
		return pos, err
	})
}

func (g simPG) SetQuorum(ctx context.Context, q cluster.Quorum) error {
	_, err := call(ctx, g, "SetQuorum", 1*ms, 10*ms, func(ctx context.Context) (bool, error) {
		g.p.s.record(g.p.name, "waits for %s", q)
		return true, g.fakePG.SetQuorum(ctx, q)
	})
	return err
}

func (g simPG) AllowClients(ctx context.Context, open bool) error {
	_, err := call(ctx, g, "AllowClients", 1*ms, 10*ms, func(ctx context.Context) (bool, error) {
		err := g.fakePG.AllowClients(ctx, open)
		g.p.s.onOpened(g.p.host)
		return true, err
	})
	return err
}

func (g simPG) PreparePromotion(ctx context.Context, t cluster.FencingToken, nodes []string, q cluster.Quorum) error {
	return preparePromotion(ctx, g, t, nodes, q)
}

func (g simPG) Checkpoint(ctx context.Context) error {
	if err := g.p.s.waitUntil(ctx, func() bool { return !g.checkpointHangs }); err != nil {
		return err
	}
	_, err := call(ctx, g, "Checkpoint", 2*ms, 200*ms, func(ctx context.Context) (bool, error) { return true, g.fakePG.Checkpoint(ctx) })
	return err
}

func (g simPG) Detach(ctx context.Context) (wal.Position, error) {
	return call(ctx, g, "PG.Detach", 1*ms, 60*ms, g.fakePG.Detach)
}

func (g simPG) Follow(ctx context.Context, up cluster.Upstream) error {
	_, err := call(ctx, g, "Follow", 1*ms, 30*ms, func(ctx context.Context) (bool, error) {
		g.p.s.mu.Lock()
		g.hangUp()
		g.p.s.mu.Unlock()
		return true, g.fakePG.Follow(ctx, up)
	})
	return err
}

func (g simPG) EnsureSlots(ctx context.Context, t cluster.FencingToken, nodes []string) error {
	_, err := call(ctx, g, "Slots", 1*ms, 10*ms, func(ctx context.Context) (bool, error) { return true, g.fakePG.EnsureSlots(ctx, t, nodes) })
	return err
}

func (g simPG) History(ctx context.Context, tl wal.Timeline) (wal.History, error) {
	return call(ctx, g, "History", 50*us, 500*us, func(ctx context.Context) (wal.History, error) {
		return g.fakePG.History(ctx, tl)
	})
}

func (g simPG) FinalPosition(ctx context.Context) (wal.Position, error) {
	return call(ctx, g, "Final", 1*ms, 20*ms, g.fakePG.FinalPosition)
}

func (g simPG) Rewind(ctx context.Context, source cluster.Upstream, _ func(string)) error {
	if _, err := g.p.enter(ctx, "Rewind", 1*ms, 20*ms); err != nil {
		return err
	}
	g.p.s.record(g.p.name, "rewind from %s begins", source.Name)
	g.begin(source, true)
	g.p.s.onCopyBegun(g.p.host)
	_, err := call(ctx, g, "rewinding", 50*ms, 600*ms, func(context.Context) (bool, error) { return true, g.rewound(source) })
	g.p.s.onCopyEnded(g.p.host, err)
	return err
}

func (g simPG) Clone(ctx context.Context, source cluster.Upstream, progress func(string)) error {
	progress("cloning from " + source.Name)
	_, err := call(ctx, g, "cloning", 300*ms, 3*time.Second, func(context.Context) (bool, error) { return true, g.cloned(source) })
	g.p.s.onCopyEnded(g.p.host, err)
	return err
}

// currentHandler returns the Handler of this process.
func (p *proc) currentHandler() *Handler {
	p.s.mu.Lock()
	defer p.s.mu.Unlock()
	return p.handler
}

// simUnits is a host's fakeUnits with latency and faults.
type simUnits struct {
	*fakeUnits
	p *proc
}

func (u simUnits) Start(ctx context.Context, unit string) error {
	d, err := u.p.enter(ctx, "Start "+unit, 10*ms, 200*ms)
	if err != nil {
		return err
	}
	u.p.s.record(u.p.name, "starts %s", unit)
	if err := u.fakeUnits.Start(ctx, unit); err != nil {
		return err
	}
	return u.p.leave(d, "Start "+unit)
}

func (u simUnits) Stop(ctx context.Context, unit string) error {
	d, err := u.p.enter(ctx, "Stop "+unit, 2*ms, 30*ms)
	if err != nil {
		return err
	}
	if unit == pgUnit {
		err = u.shutDown(ctx, d)
	} else {
		err = u.fakeUnits.Stop(ctx, unit)
	}
	if err := u.p.leave(d, "Stop "+unit); err != nil {
		return err
	}
	return err
}

// shutDown is a fast shutdown. It ends all sessions, then waits until every connected standby has
// all WAL or the server is killed.
func (u simUnits) shutDown(ctx context.Context, d *dice) error {
	s, pg := u.p.s, u.h.pg
	for {
		s.mu.Lock()
		switch {
		case u.stuck[pgUnit] && pg.running:
			s.mu.Unlock()
			<-ctx.Done()
			return fmt.Errorf("unit %s does not stop", pgUnit)
		case pg.running && pg.primary && !pg.stopping:
			pg.stopping, pg.allowsClients, pg.waiting = true, false, nil
			s.records--
			pg.wal = append(pg.wal, s.records)
			pg.unflushed++
		case pg.running && (!pg.primary || pg.sent()):
			pg.unflushed = 0
			pg.stop(true)
			s.record(u.p.name, "PostgreSQL has stopped")
		}
		running := pg.running
		s.mu.Unlock()
		if !running {
			return nil
		}
		if err := wait.Sleep(ctx, 3*ms); err != nil {
			return err
		}
		if err := u.p.waitUnfrozen(d); err != nil {
			return err
		}
	}
}

// sent reports whether every connected standby has all WAL.
func (p *fakePG) sent() bool {
	for _, st := range p.out {
		if !st.left && st.confirmed < len(p.wal) {
			return false
		}
	}
	return p.unflushed == 0
}

func (u simUnits) Kill(ctx context.Context, unit string) error {
	d, err := u.p.enter(ctx, "Kill "+unit, 1*ms, 10*ms)
	if err != nil {
		return err
	}
	u.p.s.record(u.p.name, "kills %s", unit)
	if err := u.fakeUnits.Kill(ctx, unit); err != nil {
		return err
	}
	return u.p.leave(d, "Kill "+unit)
}
