package handlerrunner

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/internal/wait"
)

// arrives waits while a message travels, and reports whether it arrives.
func (s *simulation) arrives(d *dice, from, to string) bool {
	took := d.between(200*time.Microsecond, 3*time.Millisecond)
	s.mu.Lock()
	lost, passes := s.loss > 0 && d.chance(s.loss), s.linked(from, to)
	if s.loss > 0 && d.chance(0.3) {
		took += d.upTo(3 * time.Second) // retransmitted, or delayed in a long queue
	}
	s.mu.Unlock()
	if lost || !passes || wait.Sleep(s.ctx, took) != nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.linked(from, to)
}

// exchange sends a request and waits for the reply until ctx ends. The request is served even if
// the caller has given up, and sometimes twice. The reply travels independently.
func exchange[T any](ctx context.Context, p *proc, to, op string, serve func(*dice) (T, error)) (T, error) {
	type reply struct {
		value T
		err   error
	}
	var none T
	own, err := p.enter(ctx, op, 20*time.Microsecond, 200*time.Microsecond)
	if err != nil {
		return none, err
	}
	s := p.s
	d, back := &dice{own.next()}, &dice{own.next()}
	s.mu.Lock()
	twice := s.loss > 0 && d.chance(0.1)
	s.mu.Unlock()
	replies := make(chan reply, 1)
	s.running.Go(func() {
		if !s.arrives(d, p.name, to) {
			return
		}
		v, err := serve(d)
		if twice && wait.Sleep(s.ctx, d.upTo(2*time.Second)) == nil {
			_, _ = serve(d)
		}
		if !errors.Is(err, errSilent) && s.arrives(back, to, p.name) {
			replies <- reply{v, err}
		}
	})
	var got reply
	select {
	case got = <-replies:
	case <-ctx.Done():
		got.err = ctx.Err()
	}
	if err := p.leave(own, op); err != nil {
		return none, err
	}
	return got.value, got.err
}

// errSilent means that the other end does not answer.
var errSilent = errors.New("no answer")

// simPeers are the other nodes across the network.
type simPeers struct{ p *proc }

var _ Peers = simPeers{}

// ask has another host's handler serve a request. A frozen host serves it when it thaws.
func ask[T any](ctx context.Context, p *proc, to, op string, serve func(context.Context, *Handler) (T, error)) (T, error) {
	return exchange(ctx, p, to, op+" "+to, func(d *dice) (T, error) {
		var none T
		s := p.s
		s.mu.Lock()
		other := s.procs[to]
		var h *Handler
		if other != nil && !other.dead {
			h = other.handler
		}
		dark := other == nil || other.dead
		s.mu.Unlock()
		switch {
		case dark:
			return none, errSilent
		case h == nil:
			return none, errors.New("connection refused")
		}
		if other.waitUnfrozen(d) != nil {
			return none, errSilent
		}
		ctx, cancel := context.WithTimeout(s.ctx, actionTimeout)
		defer cancel()
		v, err := serve(ctx, h)
		if other.waitUnfrozen(d) != nil {
			return none, errSilent
		}
		return v, err
	})
}

func (n simPeers) Detach(ctx context.Context, node cluster.Node, epoch cluster.Epoch, seen uint64) (election.Answer, error) {
	return ask(ctx, n.p, node.Name, "Detach", func(ctx context.Context, h *Handler) (election.Answer, error) {
		a, err := h.Detach(ctx, n.p.name, epoch, seen)
		n.p.s.onAnswered(n.p.name, h.Node, epoch, seen, a, err)
		return a, err
	})
}

func (n simPeers) OfferWAL(ctx context.Context, node cluster.Node, epoch cluster.Epoch) (cluster.WALOffer, error) {
	return ask(ctx, n.p, node.Name, "OfferWAL", func(ctx context.Context, h *Handler) (cluster.WALOffer, error) {
		offer, err := h.OfferWAL(ctx, n.p.name, epoch)
		if err == nil {
			n.p.s.mu.Lock()
			n.p.s.count("WAL offers")
			n.p.s.mu.Unlock()
		}
		return offer, err
	})
}

func (n simPeers) ConfirmActive(ctx context.Context, node cluster.Node, active string, epoch cluster.Epoch) (bool, error) {
	return ask(ctx, n.p, node.Name, "ConfirmActive", func(ctx context.Context, h *Handler) (bool, error) {
		return h.ConfirmActive(ctx, active, epoch)
	})
}

func (n simPeers) Report(ctx context.Context, node cluster.Node) (cluster.Report, error) {
	return ask(ctx, n.p, node.Name, "Report", func(ctx context.Context, h *Handler) (cluster.Report, error) {
		return h.Report(ctx), nil
	})
}

// simStore is Consul across the network.
type simStore struct{ p *proc }

var _ Store = (*simStore)(nil)

// askConsul sends a request to Consul, which does not answer while it is down.
func askConsul[T any](ctx context.Context, p *proc, op string, serve func() (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(ctx, 8*time.Second) // like the real client
	defer cancel()
	return exchange(ctx, p, consul, op, func(*dice) (T, error) {
		p.s.mu.Lock()
		down := p.s.reg.down
		p.s.mu.Unlock()
		if down {
			var none T
			return none, errors.New("no cluster leader")
		}
		return serve()
	})
}

func (c *simStore) inner() *fakeStore { return &fakeStore{c.p.host} }

func (c *simStore) View(ctx context.Context) (cluster.View, error) {
	return askConsul(ctx, c.p, "View", func() (cluster.View, error) { return c.inner().View(c.p.s.ctx) })
}

// Watch reads again after every change, and retries while reads fail.
func (c *simStore) Watch(ctx context.Context, see func(cluster.View, bool)) error {
	s, was := c.p.s, cluster.Unknown
	var seen uint64
	for {
		s.mu.Lock()
		changed := s.reg.changed
		d := c.p.roll("Watch")
		s.mu.Unlock()
		try, cancel := context.WithTimeout(ctx, time.Second)
		v, err := askConsul(try, c.p, "watch", func() (cluster.View, error) { return c.inner().View(s.ctx) })
		cancel()
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if ok := cluster.TriOf(err == nil); ok != was || err == nil && v.Index != seen {
			was = ok
			if err == nil {
				seen = v.Index
			}
			see(v, err == nil)
		}
		if err := c.wait(ctx, d, changed, err != nil); err != nil {
			return err
		}
	}
}

// wait is the blocking query. It ends with a change that this host can see.
func (c *simStore) wait(ctx context.Context, d *dice, changed chan struct{}, failing bool) error {
	timeout := d.between(2*time.Second, 5*time.Second)
	if failing {
		timeout = d.between(100*time.Millisecond, 400*time.Millisecond)
	}
	end := time.NewTimer(timeout)
	defer end.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-end.C:
		return nil
	case <-changed:
	}
	s := c.p.s
	s.mu.Lock()
	hears := s.reachesConsul(c.p.host)
	s.mu.Unlock()
	if hears {
		return nil
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-end.C:
		return nil
	}
}

func (c *simStore) SetElected(ctx context.Context, seen cluster.View, a cluster.Assignment) (bool, error) {
	return askConsul(ctx, c.p, "SetElected", func() (bool, error) {
		ok, err := c.inner().SetElected(c.p.s.ctx, seen, a)
		if ok {
			c.p.s.onElected(seen.Leader)
		}
		return ok, err
	})
}

func (c *simStore) SetSync(ctx context.Context, session string, index uint64, set cluster.SyncSet) (bool, error) {
	return askConsul(ctx, c.p, "SetSync", func() (bool, error) { return c.inner().SetSync(c.p.s.ctx, session, index, set) })
}

// simLocks is Consul's leader lock across the network.
type simLocks struct{ p *proc }

var _ Locks = (*simLocks)(nil)

func (l *simLocks) Acquire(ctx context.Context, value cluster.Leader, ttl time.Duration, bound bool) (Lease, error) {
	return askConsul(ctx, l.p, "Acquire", func() (Lease, error) {
		lease, err := (&fakeLocks{l.p.host}).Acquire(l.p.s.ctx, value, ttl, bound)
		if err != nil {
			return nil, err
		}
		l.p.s.onLocked(value)
		return &simLease{lease.(*fakeLease), l.p}, nil
	})
}

func (l *simLocks) CheckHealth(ctx context.Context) error {
	if _, err := l.p.enter(ctx, "CheckHealth", 20*time.Microsecond, 200*time.Microsecond); err != nil {
		return err
	}
	return (&fakeLocks{l.p.host}).CheckHealth(ctx)
}

func (l *simLocks) Adopt(ctx context.Context, epoch cluster.Epoch, ttl time.Duration) (Lease, error) {
	return askConsul(ctx, l.p, "Adopt", func() (Lease, error) {
		lease, err := (&fakeLocks{l.p.host}).Adopt(l.p.s.ctx, epoch, ttl)
		if err != nil {
			return nil, err
		}
		return &simLease{lease.(*fakeLease), l.p}, nil
	})
}

func (l *simLocks) Renew(ctx context.Context, session string) error {
	_, err := askConsul(ctx, l.p, "Renew", func() (bool, error) {
		return true, (&fakeLocks{l.p.host}).Renew(l.p.s.ctx, session)
	})
	return err
}

// simLease is the lock while a host holds it.
type simLease struct {
	*fakeLease
	p *proc
}

func (l *simLease) change(ctx context.Context, op string, do func() error) error {
	_, err := askConsul(ctx, l.p, op, func() (bool, error) { return true, do() })
	return err
}

func (l *simLease) Renew(ctx context.Context, ttl time.Duration) error {
	return l.change(ctx, "Renew", func() error { return l.fakeLease.Renew(l.p.s.ctx, ttl) })
}

func (l *simLease) Bind(ctx context.Context) error {
	return l.change(ctx, "Bind", func() error { return l.fakeLease.Bind(l.p.s.ctx) })
}

func (l *simLease) Unbind(ctx context.Context) error {
	return l.change(ctx, "Unbind", func() error { return l.fakeLease.Unbind(l.p.s.ctx) })
}

func (l *simLease) Update(ctx context.Context, value cluster.Leader) error {
	return l.change(ctx, "Update", func() error {
		err := l.fakeLease.Update(l.p.s.ctx, value)
		if err == nil {
			l.p.s.onLeaderKeyUpdated(value)
		}
		return err
	})
}

func (l *simLease) Release(ctx context.Context) error {
	return l.change(ctx, "Release", func() error { return l.fakeLease.Release(l.p.s.ctx) })
}
