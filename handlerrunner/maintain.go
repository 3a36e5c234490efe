package handlerrunner

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	// dropAfter is how long a member of the sync set may be disconnected before
	// the set shrinks without it.
	dropAfter = 2 * time.Second
	// admitWithin is how far behind a standby may be to become a member.
	admitWithin = 16 << 20
	// advanceEvery is how often what all standbys hold is let go of.
	advanceEvery = 15 * time.Second
)

// roster remembers when each standby was last connected.
type roster map[string]time.Time

// update notes who streams now, and returns who should be in the sync set: those
// that have caught up, and members that have not been away for long. A standby that
// holds more than this node has forked, and must not count: see Handler.led.
func (r roster) update(now time.Time, db Database, members []string, patience time.Duration) []string {
	var standbys []string
	for _, s := range db.Standbys {
		if s.Flushed > db.Position.LSN {
			continue
		}
		r[s.Name] = now
		if slices.Contains(members, s.Name) || s.Flushed+admitWithin >= db.Position.LSN {
			standbys = append(standbys, s.Name)
		}
	}
	for _, m := range members {
		if _, known := r[m]; !known {
			r[m] = now // this daemon has just started; it may come yet
		}
		if !slices.Contains(standbys, m) && now.Sub(r[m]) < patience {
			standbys = append(standbys, m)
		}
	}
	slices.Sort(standbys)
	return standbys
}

// maintain keeps what an active node keeps: a slot for every member, the leader
// key, and a sync set of the standbys that there are, one step of
// cluster.PlanSync a round.
func (h *Handler) maintain(ctx context.Context, o cluster.Observation) error {
	ctx, cancel := context.WithTimeout(ctx, lifetime(h.ttl())) // by then the lease may have ended, and the driver must see to that
	defer cancel()
	h.tenure.bind(ctx)
	_, _, db := h.snapshot()
	others := h.others(o.View)
	if !slices.Equal(others, h.slotted) {
		if err := h.Replication.Slots(ctx, o.LeaseEpoch.Tenure(), others); err != nil {
			return err
		}
		h.slotted = others
	}
	if q := h.applied; q != nil && q.since.Load() > 0 { // until then the checkpoint needs the job
		h.advance(db, others)
	}
	if err := h.reopen(ctx, o); err != nil {
		return err
	}
	view := o.View
	if db.Primary != cluster.Yes || view.Sync.Epoch != o.LeaseEpoch {
		return nil
	}
	if !h.settled || h.consulWasRestored() {
		return h.republish(ctx, o.LeaseEpoch)
	}
	mode := view.SyncMode()
	standbys := h.roster.update(time.Now(), db, view.Sync.Members, o.View.Options("").Stretch(dropAfter))
	standbys = slices.DeleteFunc(standbys, func(n string) bool { return !slices.Contains(others, n) })
	if mode == cluster.Strict {
		standbys = others
	}
	want := cluster.Desired(mode, len(o.View.Managers()), standbys)
	inEffect := h.applied.inEffect(db)
	caught := inEffect.Equal(want) && h.caughtUp(db)
	step := cluster.PlanSync(view.Sync, inEffect, want, caught)
	if step.Apply == nil && step.Publish == nil {
		return nil
	}
	// What was published last may not have come back by the watch yet.
	view, err := h.Store.View(ctx)
	if err != nil {
		return fmt.Errorf("change the sync set: %w", err)
	}
	switch step = cluster.PlanSync(view.Sync, inEffect, want, caught); {
	case view.Sync.Epoch != o.LeaseEpoch:
		return errMoved
	case step.Apply != nil:
		h.Log.Info("quorum", "want", step.Apply.String(), "reason", step.Reason)
		h.applied = nil
		if err := h.Postgres.SetQuorum(ctx, *step.Apply); err != nil {
			return err
		}
		h.applied = &appliedQuorum{Quorum: want, needsCheckpoint: view.Sync.K == 0 && want.K > 0}
		h.wake()
	case step.Publish != nil:
		if err := h.publish(ctx, view, *step.Publish); err != nil {
			return err
		}
		h.wake()
	}
	return nil
}

// republish publishes the sync set as it is. A publication that was given up may yet be
// carried out, long after: as long as the key is as it was. Until that is out of the
// question the quorum is not changed, because either of the two sets may count.
func (h *Handler) republish(ctx context.Context, epoch cluster.Epoch) error {
	view, err := h.Store.View(ctx)
	if err != nil {
		return fmt.Errorf("publish the sync set: %w", err)
	}
	if view.Sync.Epoch != epoch {
		return errMoved
	}
	if seen := h.View(); view.CheckNotOlder(seen) != nil {
		view.Sync.Members, view.Sync.K = seen.Sync.Members, 0 // always true, unlike what was restored
	}
	if err := h.publish(ctx, view, view.Sync); err != nil {
		return err
	}
	h.wake()
	return nil
}

// advance lets go of the changes that every standby holds, now and then.
func (h *Handler) advance(db Database, others []string) {
	all := db.Position.LSN
	for _, name := range others {
		i := slices.IndexFunc(db.Standbys, func(s Downstream) bool { return s.Name == name })
		if i < 0 {
			return
		}
		all = min(all, db.Standbys[i].Flushed)
	}
	if time.Since(h.advanced) < advanceEvery {
		return
	}
	h.advanced = time.Now()
	h.job.start(h.living, cluster.Maintain, func(ctx context.Context) error {
		h.keepChanges(ctx, all)
		return nil
	}, nil)
}

// keepChanges keeps what may be lost. Without it an export falls back on a copy
// of the directory, so an error is no reason to stop.
func (h *Handler) keepChanges(ctx context.Context, confirmed cluster.LSN) {
	if err := h.Divergence.Keep(ctx, confirmed); err != nil && ctx.Err() == nil {
		h.Log.Warn("row changes are not all kept; an export would copy the directory", "error", err)
	}
}

// reopen takes back the word of a hand-over that broke off before anything was
// stopped: the registry may have heard it and its answer was lost.
func (h *Handler) reopen(ctx context.Context, o cluster.Observation) error {
	l, lease := o.View.Leader, h.tenure.held()
	if l.Ready || !l.Held || l.Node != h.Node || l.Epoch != o.LeaseEpoch || lease == nil {
		return nil
	}
	return lease.Update(ctx, cluster.Leader{Node: h.Node, Epoch: l.Epoch, Ready: true, Timeline: l.Timeline, Lines: l.Lines})
}

// appliedQuorum is a quorum for which SetQuorum has succeeded.
type appliedQuorum struct {
	cluster.Quorum
	// needsCheckpoint: commits may have waited for nobody before. Only the checkpointer tells
	// sessions to wait, and only a checkpoint proves that it has read the setting.
	needsCheckpoint bool
	since           atomic.Uint64 // every commit after this LSN waits for the quorum; zero: not known yet
}

// inEffect returns the quorum that commits wait for. The server's setting alone does not tell,
// because it changes first. q may be nil.
func (q *appliedQuorum) inEffect(db Database) cluster.Quorum {
	if q == nil || !q.Equal(db.InEffect) {
		return cluster.UnknownQuorum()
	}
	return q.Quorum
}

// caughtUp reports whether k members of the applied quorum have every commit that did not wait for
// them. db was observed after the quorum was applied.
func (h *Handler) caughtUp(db Database) bool {
	q := h.applied
	if !q.needsCheckpoint {
		q.since.CompareAndSwap(0, uint64(db.Position.LSN))
	}
	since := cluster.LSN(q.since.Load())
	if since == 0 {
		h.startCheckpoint(q)
		return false
	}
	there := flushed(db, since)
	return len(there)-len(without(there, q.Members...)) >= q.K
}

// startCheckpoint finds q.since in the background, because a checkpoint may take minutes.
func (h *Handler) startCheckpoint(q *appliedQuorum) {
	if !h.rested() {
		return
	}
	h.job.start(h.living, cluster.Maintain, func(ctx context.Context) error {
		if err := h.Checkpoint(ctx); err != nil {
			return err
		}
		db, err := h.Postgres.Observe(ctx)
		if err == nil {
			q.since.Store(uint64(db.Position.LSN))
		}
		return err
	}, func(err error) {
		if err != nil {
			h.Log.Warn("the sync set stays empty until a checkpoint succeeds", "error", err)
			h.rest(retryAfter)
		}
	})
}

func without[T comparable](all []T, drop ...T) []T {
	return slices.DeleteFunc(slices.Clone(all), func(n T) bool { return slices.Contains(drop, n) })
}
