package handlerrunner

import (
	"context"
	"errors"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/internal/wait"
)

// fakePeers is the network between the hosts.
type fakePeers struct{ h *host }

var _ Peers = (*fakePeers)(nil)

// reach waits until the host answers or the caller gives up.
func (p *fakePeers) reach(ctx context.Context, name string) (*Handler, error) {
	if err := p.h.elapse(ctx, p.h.latency); err != nil {
		return nil, err
	}
	p.h.w.mu.Lock()
	to := p.h.w.hosts[name]
	silent := to == nil || !p.h.reaches(to) || to.frozen()
	var handler *Handler
	if to != nil && !to.dead {
		handler = to.handler
	}
	p.h.w.mu.Unlock()
	switch {
	case silent:
		<-ctx.Done()
		return nil, ctx.Err()
	case handler == nil:
		return nil, errors.New("connection refused")
	}
	return handler, nil
}

func (p *fakePeers) Detach(ctx context.Context, node cluster.Node, epoch cluster.Epoch, seen uint64) (election.Answer, error) {
	handler, err := p.reach(ctx, node.Name)
	if err != nil {
		return election.Answer{}, err
	}
	if delay := p.h.w.hosts[node.Name].answerTakes; delay > 0 && wait.Sleep(ctx, delay) != nil {
		return election.Answer{}, ctx.Err()
	}
	replied := make(chan reply, 1)
	p.h.w.asked.Go(func() {
		a, err := handler.Detach(ctx, p.h.name, epoch, seen)
		replied <- reply{Answer: a, err: err}
	})
	select {
	case r := <-replied:
		if ctx.Err() == nil {
			return r.Answer, r.err
		}
	case <-ctx.Done(): // as the HTTP client does, even if the handler waits for a lock
	}
	return election.Answer{}, ctx.Err()
}

func (p *fakePeers) OfferWAL(ctx context.Context, node cluster.Node, epoch cluster.Epoch) (cluster.WALOffer, error) {
	handler, err := p.reach(ctx, node.Name)
	if err != nil {
		return cluster.WALOffer{}, err
	}
	return handler.OfferWAL(ctx, p.h.name, epoch)
}

func (p *fakePeers) ConfirmActive(ctx context.Context, node cluster.Node, active string, epoch cluster.Epoch) (bool, error) {
	handler, err := p.reach(ctx, node.Name)
	if err != nil {
		return false, err
	}
	return handler.ConfirmActive(ctx, active, epoch)
}

func (p *fakePeers) Report(ctx context.Context, node cluster.Node) (cluster.Report, error) {
	handler, err := p.reach(ctx, node.Name)
	if err != nil {
		return cluster.Report{}, err
	}
	return handler.Report(ctx), nil
}
