package handlerrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/quorum"
	"github.com/understudy-ha/understudy/cluster/wal"
)

const (
	// dropAfter is how long a member of the sync set may be disconnected before it is dropped.
	dropAfter = 2 * time.Second
	// stuckAfter is how long a connected member may confirm nothing before it is dropped.
	stuckAfter = 10 * time.Second
	// releaseEvery is how often the row changes that all standbys have are released.
	releaseEvery = 15 * time.Second
	// slotsEvery is how often the slots are checked while a standby is missing. Its slot may have
	// been dropped by hand.
	slotsEvery = 5*time.Second - tick/2
	// floorEvery is how often the floor of the sync set is raised. Half a tick less keeps it from
	// coinciding with a tick.
	floorEvery = 10*time.Second - tick/2
)

var errSuperseded = errors.New("the sync key was changed by another node, or the lock is lost")

// syncSet keeps the active node's replication slots and its sync set. Only the driver calls it, and
// the promotion, during which the driver does not. So it needs no lock.
type syncSet struct {
	*Options
	view       *viewCache
	db         *localDatabase
	lease      *leaseKeeper
	lock       *leaderLock
	task       *task
	background *background

	connected lastConnected
	flushed   lastFlushed
	slots     []string       // the nodes that have a slot here
	slotsAt   time.Time      // when they were last checked
	applied   *appliedQuorum // nil: what commits wait for is not known
	published bool           // no write of the sync key, by any process here, can still be applied
	released  time.Time      // when row changes were last released
	raised    time.Time      // when the floor was last raised
}

// reset is for a change of the node's state.
func (s *syncSet) reset() {
	s.connected, s.flushed, s.slots, s.applied = lastConnected{}, lastFlushed{}, nil, nil
	s.raised = time.Now()
}

// maintain is the active node's work in each round. It keeps a slot for every manager and the
// leader key up to date, and takes one step of quorum.Plan.
func (s *syncSet) maintain(ctx context.Context, o cluster.Observation) error {
	// After that time the lease may have ended, and the driver must react.
	ctx, cancel := context.WithTimeout(ctx, lifetime(s.lock.ttl()))
	defer cancel()
	s.lease.enforceChecks(ctx)
	db, others := s.db.cached(), s.otherManagers(o.View)
	if !slices.Equal(others, s.slots) || len(db.Standbys) < len(others) && time.Since(s.slotsAt) > slotsEvery {
		if err := s.Postgres.EnsureSlots(ctx, o.LeaseEpoch.FencingToken(), others); err != nil {
			s.Log.Warn("replication slots not checked", "error", err) // a missing standby must still leave the sync set
		} else {
			s.slots = others
		}
		s.slotsAt = time.Now()
	}
	if q := s.applied; q != nil && q.since.Load() > 0 { // until then the checkpoint needs the task
		s.releaseChanges(db, others)
	}
	if err := s.lock.markReady(ctx, o); err != nil {
		return err
	}
	if db.Primary != cluster.Yes || o.View.Sync.Epoch != o.LeaseEpoch {
		return nil
	}
	if !s.published || s.view.status().Restored {
		return s.republish(ctx, o.LeaseEpoch)
	}
	if !quorum.Covers(o.View.Sync, db.InEffect) && o.View.Sync.K > 0 {
		return s.withdraw(ctx, o.LeaseEpoch, db.InEffect)
	}
	return s.step(ctx, o, db, s.desired(o.View, db))
}

// withdraw empties the sync set if it promises more than PostgreSQL waits for. That happens when
// somebody overrides synchronous_standby_names.
func (s *syncSet) withdraw(ctx context.Context, epoch cluster.Epoch, inEffect cluster.Quorum) error {
	view, err := s.Store.View(ctx) // the watch may not have delivered the last publication yet
	switch {
	case err != nil:
		return fmt.Errorf("empty the sync set: %w", err)
	case view.Sync.Epoch != epoch:
		return errSuperseded
	case view.Sync.K == 0 || quorum.Covers(view.Sync, inEffect):
		return nil
	}
	s.Log.Warn("commits do not wait for the sync set; does a configuration file set synchronous_standby_names?", "in_effect", inEffect.String())
	set := view.Sync
	set.K, s.applied = 0, nil
	return s.publish(ctx, view, set)
}

// desired returns the quorum that sync_mode asks for, with the standbys that stream now.
func (s *syncSet) desired(view cluster.View, db cluster.Database) cluster.Quorum {
	others := s.otherManagers(view)
	now, grace := time.Now(), view.Options("").Stretch(dropAfter)
	standbys := s.connected.update(now, db, view.Sync.Members, grace)
	// A connection proves little. A standby with a full disk keeps reconnecting. One that hangs or has
	// lost power stays connected until wal_sender_timeout, which an operator may have raised.
	for name, stalled := range s.flushed.stalledFor(now, db) {
		isGone := stalled >= grace && len(view.Witnesses()) > 0 && slices.Contains(s.Verdict().Missing, name)
		if isGone || stalled >= view.Options("").Stretch(stuckAfter) {
			standbys = without(standbys, name)
		}
	}
	standbys = slices.DeleteFunc(standbys, func(n string) bool { return !slices.Contains(others, n) })
	if view.SyncMode() == cluster.Strict {
		return quorum.Narrow(quorum.Desired(cluster.Strict, len(view.Managers()), others), view.Sync, standbys)
	}
	return quorum.Desired(view.SyncMode(), len(view.Managers()), standbys)
}

// step brings either PostgreSQL or the sync key closer to want.
func (s *syncSet) step(ctx context.Context, o cluster.Observation, db cluster.Database, want cluster.Quorum) error {
	inEffect := s.applied.inEffect(db)
	caught := inEffect.Equal(want) && s.caughtUp(db)
	step := quorum.Plan(o.View.Sync, inEffect, want, caught)
	switch {
	case step.Wait:
		return nil
	case step.Apply == nil && step.Publish == nil:
		return s.publishProgress(ctx, o, db)
	}
	// The watch may not have delivered the last publication yet.
	view, err := s.Store.View(ctx)
	if err != nil {
		return fmt.Errorf("change the sync set: %w", err)
	}
	switch step = quorum.Plan(view.Sync, inEffect, want, caught); {
	case view.Sync.Epoch != o.LeaseEpoch:
		return errSuperseded
	case step.Apply != nil:
		s.Log.Info("quorum", "want", step.Apply.String(), "reason", step.Reason)
		s.applied = nil
		if err := s.Postgres.SetQuorum(ctx, *step.Apply); err != nil {
			return err
		}
		s.applied = &appliedQuorum{Quorum: want, needsCheckpoint: view.Sync.K == 0 && want.K > 0}
		if s.applied.needsCheckpoint && s.task.isRunning(cluster.Maintain) {
			s.task.cancel() // the checkpoint needs the task, and releaseChanges may keep it for minutes
		}
		s.task.wake()
	case step.Publish != nil:
		if err := s.publish(ctx, view, *step.Publish); err != nil {
			return err
		}
		s.task.wake()
	}
	return nil
}

// publishProgress publishes how far the sync set has come, or how far this node has if commits
// wait for nobody. It must not run during a change of the quorum: the new members need only the WAL
// from before that change.
func (s *syncSet) publishProgress(ctx context.Context, o cluster.Observation, db cluster.Database) error {
	set, flushed := o.View.Sync, db.Position.LSN
	switch replayed := set.ReplayedByK(db); {
	case time.Since(s.raised) < floorEvery || o.Fresh != cluster.Yes:
		return nil
	case replayed > set.Floor.LSN:
		set.Floor = wal.Position{Timeline: db.Position.Timeline, LSN: replayed}
	case set.K == 0 && flushed > set.Written && (flushed.IsWithinPage() || o.View.SyncMode() == cluster.Async):
		set.Written = flushed // the floor needs the end of a record, and async any recent position
	default:
		return nil
	}
	s.raised = time.Now()
	return s.publish(ctx, o.View, set)
}

// publish writes the sync key, if it is still as in view.
func (s *syncSet) publish(ctx context.Context, view cluster.View, set cluster.SyncSet) error {
	lease := s.lease.held()
	if lease == nil {
		return fmt.Errorf("publish the sync set: %w", errSuperseded)
	}
	ok, err := s.Store.SetSync(ctx, lease.ID(), view.SyncIndex, set)
	s.published = err == nil // the key has changed, so all earlier writes fail
	if err != nil {
		return err
	}
	if !ok {
		return fmt.Errorf("publish the sync set: %w", errSuperseded)
	}
	if was := view.Sync; was.Epoch != set.Epoch || was.K != set.K || !slices.Equal(was.Members, set.Members) {
		s.Log.Info("sync set published", "epoch", set.Epoch, "members", set.Members, "k", set.K)
	}
	return nil
}

// republish writes the sync set again, unchanged. Consul may apply a write that timed out for as
// long as the key stays the same. Until that is ruled out, the quorum must not change.
func (s *syncSet) republish(ctx context.Context, epoch cluster.Epoch) error {
	view, err := s.Store.View(ctx)
	if err != nil {
		return fmt.Errorf("publish the sync set: %w", err)
	}
	if view.Sync.Epoch != epoch {
		return errSuperseded
	}
	if seen := s.view.get(); view.CheckNotOlder(seen) != nil {
		view.Sync.Members, view.Sync.K = seen.Sync.Members, 0 // always true, unlike what was restored
	}
	if err := s.publish(ctx, view, view.Sync); err != nil {
		return err
	}
	s.task.wake()
	return nil
}

// releaseChanges releases, now and then, the row changes that every standby has.
func (s *syncSet) releaseChanges(db cluster.Database, others []string) {
	all, known := flushedByAll(db, others)
	if !known || time.Since(s.released) < releaseEvery {
		return
	}
	s.released = time.Now()
	s.task.start(s.background.ctx, cluster.Maintain, func(ctx context.Context) error {
		s.db.keepChanges(ctx, all)
		return nil
	}, nil)
}

// flushedByAll returns how far all these standbys have the WAL. That is unknown while one is
// missing, or has only just connected.
func flushedByAll(db cluster.Database, names []string) (all wal.LSN, known bool) {
	all = db.Position.LSN
	for _, name := range names {
		i := slices.IndexFunc(db.Standbys, func(d cluster.Downstream) bool { return d.Name == name })
		if i < 0 {
			return 0, false
		}
		all = min(all, db.Standbys[i].Flushed)
	}
	return all, all > 0
}

// caughtUp reports whether k members of the applied quorum have every commit that did not wait for
// them. db was observed after the quorum was applied.
func (s *syncSet) caughtUp(db cluster.Database) bool {
	q := s.applied
	if !q.needsCheckpoint {
		q.since.CompareAndSwap(0, uint64(db.Position.LSN))
	}
	since := wal.LSN(q.since.Load())
	if since == 0 {
		s.startCheckpoint(q)
		return false
	}
	flushed := db.FlushedUpTo(since)
	return len(flushed)-len(without(flushed, q.Members...)) >= q.K
}

// startCheckpoint finds q.since in the background, because a checkpoint may take minutes.
func (s *syncSet) startCheckpoint(q *appliedQuorum) {
	s.task.startIfDue(s.background.ctx, cluster.Maintain, func(ctx context.Context) error {
		if err := s.Postgres.Checkpoint(ctx); err != nil {
			return err
		}
		db, err := s.Postgres.Observe(ctx)
		if err == nil {
			q.since.Store(uint64(db.Position.LSN))
		}
		return err
	}, func(err error) {
		if err != nil {
			s.Log.Warn("the sync set stays empty until a checkpoint succeeds", "error", err)
			s.task.backOff(retryAfter)
		}
	})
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
func (q *appliedQuorum) inEffect(db cluster.Database) cluster.Quorum {
	if q == nil || !q.Equal(db.InEffect) {
		return cluster.UnknownQuorum()
	}
	return q.Quorum
}

// lastConnected remembers when each standby last streamed.
type lastConnected map[string]time.Time

// update notes who streams now. It returns who belongs in the sync set: standbys that have caught
// up, and members that have been away for less than grace.
func (c lastConnected) update(now time.Time, db cluster.Database, members []string, grace time.Duration) []string {
	var standbys []string
	for _, s := range db.Standbys {
		if s.Flushed > db.Position.LSN {
			continue // it has diverged; see ancestry.isAncestorOfActive
		}
		c[s.Name] = now
		if slices.Contains(members, s.Name) || s.Flushed+caughtUpLag >= db.Position.LSN {
			standbys = append(standbys, s.Name)
		}
	}
	for _, m := range members {
		if _, known := c[m]; !known {
			c[m] = now // this daemon has just started
		}
		if !slices.Contains(standbys, m) && now.Sub(c[m]) < grace {
			standbys = append(standbys, m)
		}
	}
	slices.Sort(standbys)
	return standbys
}

// lastFlushed records how far each standby has flushed.
type lastFlushed map[string]flush

type flush struct {
	lsn         wal.LSN
	behindSince time.Time // when the primary was first seen beyond lsn; zero until then
}

// stalledFor notes the standbys' positions. It returns how long each has been behind without any
// progress, connected or not. A new connection has the position zero until it reports one.
func (f lastFlushed) stalledFor(now time.Time, db cluster.Database) map[string]time.Duration {
	for _, s := range db.Standbys {
		if last, known := f[s.Name]; !known || s.Flushed != 0 && s.Flushed != last.lsn {
			f[s.Name] = flush{lsn: s.Flushed}
		}
	}
	stalled := map[string]time.Duration{}
	for name, last := range f {
		if last.lsn < db.Position.LSN {
			last.behindSince = cmp.Or(last.behindSince, now)
			f[name], stalled[name] = last, now.Sub(last.behindSince)
		}
	}
	return stalled
}
