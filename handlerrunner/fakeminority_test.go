package handlerrunner

import (
	"cmp"
	"context"
	"errors"
	"runtime/pprof"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

var _ MinorityPeers = (*fakePeers)(nil)

// report is the verdict of a host's watcher: the members that it reaches, and the verdict that the
// scenario has set.
func (h *host) report() cluster.VerdictReport {
	h.w.mu.Lock()
	defer h.w.mu.Unlock()
	r := cluster.VerdictReport{Verdict: h.verdict, Reason: "scenario"}
	for _, name := range h.w.sorted() {
		o := h.w.hosts[name]
		if _, member := h.w.reg.view.Nodes[name]; member && (o == h || o.seemsAlive || h.reaches(o) && !o.dead && !o.frozen()) {
			r.Reached = append(r.Reached, name)
		} else if member {
			r.Missing = append(r.Missing, name)
		}
	}
	return r
}

// stallAnswer holds up PostgreSQL's answer to the driver until this node serves a minority.
func (h *host) stallAnswer(ctx context.Context) {
	if _, isTask := pprof.Label(ctx, taskLabel); isTask || !h.stalled.Load() || h.handler.state.get().State != cluster.ActiveMinority {
		return
	}
	if !h.handler.task.isRunning(cluster.ServeMinority) {
		h.handler.Wake()
		return
	}
	h.stalled.Store(false)
	for h.handler.task.isRunning(cluster.ServeMinority) {
		time.Sleep(time.Millisecond)
	}
}

// stallDriver makes the driver observe before a promotion has the lock. It then holds that
// observation up until PostgreSQL is being promoted.
func (h *host) stallDriver(handler *Handler) {
	if !h.stalled.Load() || handler.state.get().State != cluster.Promoting {
		return
	}
	if !handler.task.isRunning(cluster.Promote) {
		handler.Wake()
		return
	}
	h.stalled.Store(false)
	for !handler.db.mayBePrimary.Load() {
		time.Sleep(time.Millisecond)
	}
}

func (p *fakePeers) MinorityVote(ctx context.Context, node cluster.Node) (election.Answer, error) {
	handler, err := p.reach(ctx, node.Name)
	if err != nil {
		return election.Answer{}, err
	}
	return handler.MinorityVote(ctx)
}

func (p *fakePeers) Claim(ctx context.Context, node cluster.Node, a election.Answer) error {
	handler, err := p.reach(ctx, node.Name)
	if err != nil {
		return err
	}
	return handler.Claim(ctx, a)
}

func (p *fakePeers) LastWrite(ctx context.Context, node cluster.Node, after wal.LSN) (election.LastWrite, error) {
	handler, err := p.reach(ctx, node.Name)
	if err != nil {
		return election.LastWrite{}, err
	}
	w, err := handler.LastWrite(ctx, after)
	if err != nil {
		return w, err
	}
	p.h.w.mu.Lock()
	to := p.h.w.hosts[node.Name]
	delay := to.lastWriteTransit + to.lastWriteLatency
	to.lastWriteTransit = 0
	p.h.w.mu.Unlock()
	if delay > 0 {
		err = wait.Sleep(ctx, delay)
	}
	return w, err
}

func (p *fakePG) LastCommit(ctx context.Context, after wal.LSN) (election.LastWrite, error) {
	if takes := p.h.lastWriteTakes; takes > 0 {
		if err := wait.Sleep(ctx, takes); err != nil {
			return election.LastWrite{}, err
		}
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if time.Now().Before(p.h.noLastWriteUntil) {
		return election.LastWrite{}, cluster.ErrNotRunning
	}
	last := election.LastWrite{Clock: time.Now().Add(p.h.clockOffset)}
	fork := min(int(after/recordSize), len(p.wal))
	for _, id := range p.wal[fork:] {
		if at, ok := p.h.w.madeAt[id]; ok {
			last.First, last.At = cmp.Or(last.First, at), at
		}
	}
	for i := fork - 1; i >= 0 && !last.At.IsZero() && last.Before.IsZero(); i-- {
		last.Before = p.h.w.madeAt[p.wal[i]]
	}
	if p.recycled {
		last.Recycled, last.First = true, time.Time{}
	}
	return last, nil
}

func (p *fakePG) SkipTimelines(_ context.Context, n int) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if p.source() != nil {
		return errors.New("the standby still receives WAL")
	}
	p.skip = wal.Timeline(n)
	return nil
}

func (p *fakePG) Export(ctx context.Context, _ cluster.Epoch, fork wal.LSN, _ []wal.Timeline, progress func(string)) (bool, error) {
	if err := p.h.elapse(ctx, 100*time.Millisecond); err != nil {
		return false, err
	}
	for left := p.slowExport; left > 0; left -= time.Second {
		if err := p.h.elapse(ctx, time.Second); err != nil {
			return false, err
		}
		progress(left.String() + " left")
	}
	w := p.h.w
	w.mu.Lock()
	defer w.mu.Unlock()
	if p.blockedExports > 0 {
		p.blockedExports--
		return false, errors.New("permission denied")
	}
	var commits []int
	for _, id := range p.wal[fork/recordSize:] {
		if id > 0 {
			commits = append(commits, id)
		}
	}
	if len(commits) > 0 {
		w.exported = append(w.exported, commits...)
		w.note(p.h.name, "exports what only it has")
	}
	return len(commits) > 0, nil
}

func (p *fakePG) KeepChanges(ctx context.Context, confirmed wal.LSN) error {
	if confirmed == 0 {
		if p.slowSlots == 0 {
			return nil
		}
		return p.h.elapse(ctx, p.slowSlots)
	}
	if err := p.h.elapse(ctx, 10*time.Millisecond+p.slowRelease); err != nil {
		return err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	p.keptFrom = confirmed
	return nil
}
