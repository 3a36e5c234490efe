package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/test/rig"
)

// steadyPeriod is how long to write before a fault and after the recovery.
const steadyPeriod = time.Second

// outages injects the selected faults under one writer, and then verifies every row.
func (b *bench) outages(ctx context.Context, s rig.Status) error {
	if !slices.ContainsFunc(faults, func(f fault) bool { return b.selected(f.Name) }) {
		return nil
	}
	w, err := b.open(ctx, "outages")
	if err != nil {
		return err
	}
	writing := startWriters(ctx, w)
	var failed error
	var journals []probe.Journal
	for _, f := range faults {
		if !b.selected(f.Name) || failed != nil {
			continue
		}
		var more []probe.Journal
		s, more, failed = b.repeat(ctx, f, w, s)
		journals = append(journals, more...)
	}
	wrote, err := writing.end()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return errors.Join(failed, err, b.verify(ctx, append(wrote, journals...)))
}

// repeat injects one fault repeatedly, each time into a healthy cluster. It returns the journals of
// the per-node writers.
func (b *bench) repeat(ctx context.Context, f fault, w *probe.Writer, s rig.Status) (next rig.Status, journals []probe.Journal, err error) {
	out := newOutage(f)
	defer func() { b.report.Outages = append(b.report.Outages, *out) }()
	for n := range b.Runs {
		var watched []probe.Journal
		s, watched, err = b.once(ctx, f, w, s, out)
		journals = append(journals, watched...)
		if err != nil {
			return s, journals, fmt.Errorf("%s, run %d: %w", f.Name, n+1, err)
		}
		b.printf("%s %d of %d: %s", f.Name, n+1, b.Runs, out.last)
	}
	return s, journals, nil
}

// once injects one fault and measures it until the cluster is healthy.
func (b *bench) once(ctx context.Context, f fault, w *probe.Writer, s rig.Status, out *Outage) (next rig.Status, journals []probe.Journal, err error) {
	if f.prepare != nil {
		if s, err = f.prepare(ctx, b, s); err != nil {
			return s, nil, err
		}
	}
	if err := wait.Sleep(ctx, steadyPeriod); err != nil {
		return s, nil, err
	}
	raft, err := b.raftLeader(ctx, f.moveLeader, s)
	if err != nil {
		return s, nil, err
	}
	var lasts time.Duration
	if f.lasts != nil {
		lasts = f.lasts(b.Options)
	}
	var watch *writers
	if f.watched || f.strict {
		limits := []time.Duration{0}
		if f.watched {
			limits = append(limits, lasts+recoverTimeout)
		}
		if watch, err = b.watchAll(ctx, limits...); err != nil {
			return s, nil, err
		}
		if err := wait.Sleep(ctx, steadyPeriod); err != nil {
			_, _ = watch.end()
			return s, nil, err
		}
	}
	cpu := b.meterOutage(ctx, w, s.Active)
	began := time.Now()
	next, err = b.inject(ctx, f, w, s, lasts)
	recovered, used := time.Since(began), cpu()
	if err == nil {
		err = wait.Sleep(ctx, steadyPeriod)
	}
	journals, ended := watch.end()
	if err := errors.Join(err, ended); err != nil {
		return next, journals, err
	}
	own := w.Journal()
	gap := own.Longest(began, time.Now())
	steps, err := b.stepsAfter(ctx, s.Epoch, began)
	if err != nil {
		return next, journals, err
	}
	m := measurement{gap: gap, cpu: used, healthy: recovered, steps: steps, active: s.Active, raft: raft, moved: next.Epoch != s.Epoch}
	if watch != nil {
		two := b.twoWriters(append([]probe.Journal{own}, journals...))
		m.twoWriters = &two
	}
	out.add(m)
	return next, journals, nil
}

// inject injects a fault and waits until the cluster has recovered.
func (b *bench) inject(ctx context.Context, f fault, w *probe.Writer, s rig.Status, lasts time.Duration) (rig.Status, error) {
	within, cancel := context.WithTimeout(ctx, lasts+recoverTimeout)
	defer cancel()
	if err := f.do(within, b, w, s); err != nil {
		return s, err
	}
	after := s.Epoch
	if f.keepsActive {
		after = 0
	}
	return b.waitHealthy(ctx, after)
}

// stepsAfter returns the time from a fault to each step of the failover that followed it.
func (b *bench) stepsAfter(ctx context.Context, epoch cluster.Epoch, fault time.Time) (map[string]time.Duration, error) {
	changes, err := b.rig.ChangesAfter(ctx, epoch, fault)
	steps := map[string]time.Duration{}
	if len(changes) > 0 && changes[0].Winner != "" {
		for _, name := range stepNames {
			if at, ok := changes[0].At(name); ok {
				steps[name] = at.Sub(fault)
			}
		}
	}
	return steps, err
}

// leaderMoveTimeout is how long consul-watcher may take to move Consul's leader off the active
// node. It does so after a quiet period, which is the normal state of a production cluster.
const leaderMoveTimeout = 20 * time.Second

// raftLeader returns the node that runs Consul's leader. With offActive, it waits until that is
// not the active node. After leaderMoveTimeout the fault goes ahead anyway, and the report counts
// the run.
func (b *bench) raftLeader(ctx context.Context, offActive bool, s rig.Status) (string, error) {
	deadline := time.Now().Add(leaderMoveTimeout)
	for {
		leader, err := b.rig.RaftLeader(ctx)
		if err == nil && (leader != s.Active || !offActive) || time.Now().After(deadline) {
			return leader, err
		}
		if err := wait.Sleep(ctx, 200*time.Millisecond); err != nil {
			return "", err
		}
	}
}
