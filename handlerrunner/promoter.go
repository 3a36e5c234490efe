package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/quorum"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// promoteTimeout is how long a promotion may take after replay or the reset of unlogged
	// relations last advanced, or after its standbys were last worth waiting for.
	promoteTimeout = 30 * time.Second
	// hungAfter is how long a promotion may take to end after its timeout.
	hungAfter = 5 * time.Second
	// standbysTimeout is how long a promotion in sync_mode available waits for standbys. Then the
	// node opens to clients without them.
	standbysTimeout = 3 * time.Second
	// reportFailureFor is how long a node reports why its promotion has failed.
	reportFailureFor = 2 * time.Minute

	// The next two avoid the driver's tick, so that the simulator's order never depends on chance.

	// delayedPoll replaces walPoll after standbysTimeout, because the wait may then take hours.
	delayedPoll = 47 * time.Millisecond
	// progressPeriod is how often a promotion in sync_mode strict asks for the standbys' progress.
	progressPeriod = 2*tick - 41*time.Millisecond - time.Nanosecond
)

// promoter makes the elected node the active one.
type promoter struct {
	*Options
	state *stateStore
	view  *viewCache
	db    *localDatabase
	lock  *leaderLock
	sync  *syncSet
	task  *task

	failure atomic.Pointer[promotionFailure] // nil unless the last promotion has failed
}

type promotionFailure struct {
	err error
	at  time.Time
}

// whyFailed returns the error of the last promotion, if that is recent, or "".
func (p *promoter) whyFailed() string {
	if f := p.failure.Load(); f != nil && time.Since(f.at) < reportFailureFor {
		return f.err.Error()
	}
	return ""
}

// start runs a promotion as the task.
func (p *promoter) start(ctx context.Context) {
	p.task.startIfDue(ctx, cluster.Promote, p.promote, p.finish)
}

// finish records the result of a promotion. The node's state follows from the next observation.
func (p *promoter) finish(err error) {
	p.state.set(func(n *nodeState) { n.Promotion = cluster.TriOf(err == nil) })
	if err != nil {
		p.failure.Store(&promotionFailure{err, time.Now()})
		p.Log.Error("promotion failed", "error", err)
		p.task.backOff(retryAfter)
	}
}

func (p *promoter) promote(ctx context.Context) error {
	p.state.set(func(n *nodeState) { n.Promotion = cluster.Unknown })
	view := p.view.get()
	ctx, cancel := p.db.replay.withTimeout(ctx, view.Options(p.Node).Stretch(promoteTimeout))
	defer cancel()
	ended := make(chan struct{})
	go p.giveUpIfHung(ctx, ended)
	err := p.open(ctx, view)
	if close(ended); err != nil {
		if errors.Is(context.Cause(ctx), errTimedOut) {
			p.state.set(func(n *nodeState) { n.TimedOutIn = view.Elected.Epoch })
		}
		return fmt.Errorf("promote: %w", withCause(ctx, err))
	}
	p.failure.Store(nil)
	// Until a checkpoint, pg_rewind on other nodes would see the old timeline in pg_control.
	return withCause(ctx, p.Postgres.Checkpoint(ctx))
}

// giveUpIfHung lets the lease run out if a promotion does not end with its context. A write to a
// hung disk cannot be interrupted, and may block the driver too.
func (p *promoter) giveUpIfHung(ctx context.Context, ended <-chan struct{}) {
	select {
	case <-ended:
		return
	case <-ctx.Done():
	}
	select {
	case <-ended:
	case <-time.After(hungAfter):
		p.lock.lease.stopRenewing()
	}
}

// open takes the lock, ends recovery, waits for standbys, publishes the sync set, and lets clients
// in. They stay out until then, so that they cannot read commits that no standby has.
func (p *promoter) open(ctx context.Context, view cluster.View) error {
	epoch, tl := view.Elected.Epoch, p.db.cached().Position.Timeline
	skip := timelinesToSkip(tl, view.Elected.MaxTimeline)
	origin := cluster.Origin{Timeline: tl + wal.Timeline(skip) + 1, Epoch: epoch}
	value := cluster.Leader{Node: p.Node, Epoch: epoch, Origins: append(p.state.get().Origins.UpTo(tl), origin)}
	want := quorum.Initial(view, p.otherManagers(view))
	lease, start, err := p.endRecovery(ctx, view, value, want, skip)
	if errors.Is(err, cluster.ErrDamagedWAL) {
		return errors.Join(err, p.state.exclusively(func() error {
			return p.state.update(func(n *nodeState) { n.Unreplayable = view.Elected.Position() })
		}))
	}
	if err != nil {
		return err
	}
	p.Journal.Write(cluster.EventPromoted, epoch, fmt.Sprintf("%s ended recovery at %s", p.Node, start), start)
	value.Timeline = start.Timeline

	var quorum cluster.Quorum
	var current cluster.View
	group, all := errgroup.WithContext(ctx)
	group.Go(func() (err error) {
		// In sync_mode strict this node opens only with standbys, and all of them may have diverged. They
		// can rewind once the new timeline is published. A rewind takes the checkpoint that it needs.
		allowRejoins := func() error { return lease.Update(all, value) }
		quorum, err = p.waitForStandbys(all, view, want, start, allowRejoins)
		return err
	})
	group.Go(func() error {
		p.db.startKeepingChanges(all, p.view.stretch(keepTimeout))
		return p.state.exclusively(func() error { return p.state.recordOpened(start.Timeline) })
	})
	group.Go(func() (err error) { // this view stays valid, because only the node with the lock writes the sync key
		current, err = p.Store.View(all)
		return err
	})
	if err := group.Wait(); err != nil {
		return err
	}
	set := cluster.SyncSet{
		Epoch: epoch, Active: p.Node, Members: quorum.Members, K: quorum.K,
		Floor: wal.Position{Timeline: start.Timeline}, Written: start.LSN,
	}
	if err := p.sync.publish(ctx, current, set); err != nil {
		return err
	}
	// From here on, acknowledged commits are the cluster's and not a minority's.
	if err := p.state.exclusively(p.state.forgetMinorities); err != nil {
		return err
	}
	if err := p.Postgres.AllowClients(ctx, true); err != nil {
		return err
	}
	p.Journal.Write(cluster.EventWritable, epoch, fmt.Sprintf("%s accepts writes, confirmed by %s", p.Node, quorum), quorum)
	value.Ready = true
	return lease.Update(ctx, value)
}

// endRecovery takes the lock and promotes PostgreSQL. It returns where the new timeline begins.
//
// Standbys can stream as soon as they have slots. Until replay has reached the end of WAL, that may
// be a torn record, and they get them only after the fork. Otherwise they would confirm a position
// beyond the fork, and PostgreSQL would let no commit below it wait. See also pgrepl/torn.go.
func (p *promoter) endRecovery(
	ctx context.Context, view cluster.View, value cluster.Leader, want cluster.Quorum, skip int,
) (lease Lease, start wal.Position, err error) {
	before, after := p.otherManagers(view), []string(nil)
	if db := p.db.cached(); db.Replayed < db.Position.LSN {
		before, after = after, before
	}
	if lease, err = p.prepare(ctx, value, before, want); err != nil {
		return nil, start, err
	}
	if skip > 0 {
		if err := p.Postgres.SkipTimelines(ctx, skip); err != nil {
			return nil, start, err
		}
	}
	if start, err = p.db.promote(ctx); err == nil && len(after) > 0 {
		err = p.Postgres.EnsureSlots(ctx, value.Epoch.FencingToken(), after)
	}
	return lease, start, err
}

// prepare takes the lock. Meanwhile it creates the slots, sets the quorum and denies clients.
func (p *promoter) prepare(ctx context.Context, value cluster.Leader, slots []string, want cluster.Quorum) (lease Lease, err error) {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() (err error) {
		lease, err = p.lock.acquire(ctx, value)
		return err
	})
	group.Go(func() error { return p.Postgres.PreparePromotion(ctx, value.Epoch.FencingToken(), slots, want) })
	err = group.Wait()
	return lease, err
}

// timelinesToSkip returns how many numbers a promotion from tl skips, when other nodes have used
// those up to above. It skips one more, because PostgreSQL may list the last skipped timeline as an
// ancestor. A node with WAL on that number would get it overwritten.
func timelinesToSkip(tl, above wal.Timeline) int {
	if above <= tl {
		return 0
	}
	return int(above-tl) + 1
}

// waitForStandbys waits until k standbys have the start of the new timeline, and returns the quorum
// that is then in effect. After standbysTimeout, sync_mode available continues with the standbys
// that are there. sync_mode strict calls onDelay and keeps waiting; see watchProgress.
func (p *promoter) waitForStandbys(
	ctx context.Context, view cluster.View, want cluster.Quorum, start wal.Position, onDelay func() error,
) (cluster.Quorum, error) {
	var watching sync.WaitGroup
	defer watching.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	deadline, delayed, poll := time.Now().Add(p.view.stretch(standbysTimeout)), false, walPoll
	for want.K > 0 {
		db, err := p.Postgres.Observe(ctx)
		if err != nil {
			return want, err
		}
		ready := db.FlushedUpTo(start.LSN + 1) // see savedState.Origins
		// A clone and an operator's clients stream too.
		ready = slices.DeleteFunc(ready, func(name string) bool { return p.view.get().Nodes[name].Kind != cluster.Manager })
		mode, late := p.view.get().SyncMode(), !time.Now().Before(deadline)
		if len(p.otherManagers(p.view.get())) == 0 { // a single manager waits for nobody in any mode
			mode = cluster.Available
		}
		if len(ready) < want.K && late && mode == cluster.Strict && !delayed {
			if err := onDelay(); err != nil {
				return want, err
			}
			delayed, poll = true, delayedPoll
			watching.Go(func() { p.watchProgress(ctx, view, want, start) })
		}
		if len(ready) < want.K && (mode == cluster.Strict || !late) {
			if err := wait.Sleep(ctx, poll); err != nil {
				return want, fmt.Errorf("wait for standbys to catch up: %w", err)
			}
			continue
		}
		reduced := cluster.Quorum{Members: ready, K: min(want.K, len(ready))}
		if mode == cluster.Strict {
			reduced = quorum.Narrow(want, view.Sync, ready)
		}
		if reduced.Equal(want) {
			return want, nil
		}
		return reduced, p.Postgres.SetQuorum(ctx, reduced)
	}
	return want, nil
}

// watchProgress restarts promoteTimeout as long as the missing standbys are worth waiting for.
func (p *promoter) watchProgress(ctx context.Context, view cluster.View, want cluster.Quorum, start wal.Position) {
	for wait.Sleep(ctx, progressPeriod) == nil {
		var reports []cluster.Report
		for _, name := range without(want.Members, p.db.cached().FlushedUpTo(start.LSN+1)...) {
			try, cancel := context.WithTimeout(ctx, requestTimeout)
			if r, err := p.Peers.Report(try, view.Nodes[name]); err == nil {
				reports = append(reports, r)
			}
			cancel()
		}
		if quorum.IsWorthWaiting(want, view.Elected.Epoch, p.otherManagers(p.view.get()), reports, p.db.cached()) {
			p.db.replay.restartTimeout()
		}
	}
}
