// Package handlerrunner drives one node. Its loop observes the node, lets cluster.Decide choose,
// and acts: it promotes, follows, fences, and starts and stops units. It also answers the elections
// of other nodes.
//
// Each concern is a type in a file of its own. New lists them all, and shows who calls whom.
package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// lockTimeout is how long an elected node has to take the lock.
	lockTimeout = 2 * time.Second
	// failoverTime is how long an election and a promotion usually take at most.
	failoverTime = time.Second
)

// Handler is the driver of one node. Its exported methods may be called from any goroutine.
type Handler struct {
	*Options

	// What the node knows. These call no other part.
	state *stateStore // the state file: state, promise, timelines
	view  *viewCache  // the latest view from Consul
	task  *task       // the one long action

	// Building blocks.
	units       *appUnits        // the application's units
	db          *localDatabase   // PostgreSQL on this node
	ancestry    *ancestry        // whether its WAL leads to the active node's
	eligibility *eligibility     // whether this node can be active
	lease       *leaseKeeper     // renews the leader lock
	lock        *leaderLock      // takes the leader lock
	failsafe    *failsafe        // keeps the lease while Consul is down
	lastWrites  *lastWrites      // which side of a partition was written last
	progress    *standbyProgress // whether a promotion should wait for this node

	// What the node does.
	follower *follower      // streams from the active node
	rejoiner *rejoiner      // rewinds or clones
	stall    *stallWatcher  // recovers a server that cannot finish its start
	sync     *syncSet       // keeps the sync set and the slots
	promoter *promoter      // becomes the active node
	voter    *voter         // answers elections
	minority *minority      // elects and serves in a minority partition
	elector  *elector       // holds elections
	handOver *handOver      // gives up the active role
	healer   *healer        // ends a partition
	auto     *autoHandOver  // fails back, and leaves a broken application
	events   *eventRecorder // records observed changes

	background  *background
	wakeup      chan struct{}
	failedAt    time.Time   // when this node last stopped being active without a hand-over
	hasLeft     atomic.Bool // this node has left Consul
	hasObserved atomic.Bool // the driver has observed the node at least once
}

// New reads the state file and returns a Handler for Run. A part calls only the parts that it is
// given here, and those are made before it. Two kinds of callbacks lead back: wake wakes the
// driver, and the lease keeper calls the lock and the failsafe when it renews.
func New(options Options) (*Handler, error) {
	o := &options
	if !o.Kind.HasDatabase() {
		o.PostgresUnit = ""
	}
	state, err := openStateStore(o.StateFile, o.Log)
	if err != nil {
		return nil, err
	}
	h := &Handler{Options: o, state: state, background: &background{}, wakeup: make(chan struct{}, 1)}
	view, task := loadViewCache(o), &task{wake: h.Wake}
	units := newAppUnits(o, view)
	db := &localDatabase{Options: o, state: state}
	lease := &leaseKeeper{log: o.Log, wake: h.Wake}
	h.view, h.units, h.task, h.db, h.lease = view, units, task, db, lease

	h.ancestry = &ancestry{Options: o, state: state, db: db}
	h.eligibility = &eligibility{Options: o, view: view, db: db, units: units}
	h.lock = &leaderLock{Options: o, state: state, view: view, db: db, lease: lease}
	h.failsafe = &failsafe{Options: o, state: state, view: view, db: db}
	h.lastWrites = &lastWrites{Options: o, state: state, view: view, db: db}
	h.progress = &standbyProgress{db: db, task: task}
	lease.ttl, lease.async, lease.lost = h.lock.ttl, h.lock.async, h.lock.lost
	lease.confirm, lease.reacquire, lease.armDeadman = h.failsafe.collect, h.lock.reacquire, h.lock.armDeadman
	lease.checkHealth = func(ctx context.Context) error { return o.Locks.CheckHealth(ctx) }

	h.follower = &follower{Options: o, state: state, db: db, ancestry: h.ancestry}
	h.rejoiner = &rejoiner{Options: o, state: state, view: view, db: db, task: task,
		ancestry: h.ancestry, progress: h.progress}
	h.stall = &stallWatcher{Options: o, state: state, db: db, task: task}
	h.sync = &syncSet{Options: o, view: view, db: db, lease: lease, task: task, background: h.background,
		lock: h.lock, connected: lastConnected{}, flushed: lastFlushed{}}
	h.promoter = &promoter{Options: o, state: state, view: view, db: db, task: task, lock: h.lock, sync: h.sync}
	h.voter = &voter{Options: o, state: state, view: view, db: db, lease: lease,
		failsafe: h.failsafe, eligibility: h.eligibility}
	h.minority = &minority{Options: o, state: state, view: view, db: db, lease: lease, task: task,
		failsafe: h.failsafe, eligibility: h.eligibility, promoter: h.promoter}
	h.elector = &elector{Options: o, state: state, view: view, db: db, task: task, background: h.background,
		voter: h.voter, minority: h.minority, lastWrites: h.lastWrites}
	h.handOver = &handOver{Options: o, state: state, view: view, db: db, units: units, lease: lease, lock: h.lock,
		voter: h.voter, elector: h.elector, lastWrites: h.lastWrites, wake: h.Wake, requests: make(chan request, 1)}
	h.healer = &healer{Options: o, state: state, view: view, db: db, lease: lease, task: task,
		eligibility: h.eligibility, lastWrites: h.lastWrites, handOver: h.handOver, progress: h.progress}
	h.auto = &autoHandOver{Options: o, view: view, db: db, units: units,
		lock: h.lock, eligibility: h.eligibility, handOver: h.handOver, triedAt: map[string]time.Time{}}
	h.events = &eventRecorder{Options: o, view: view, db: db, background: h.background, failingChecks: map[string]bool{}}
	return h, nil
}

// Run drives the node until ctx ends. It leaves PostgreSQL, the units and the lock as they are, for
// the next process. It leaves an unfinished fence to consul-watcher.
func (h *Handler) Run(ctx context.Context) error {
	h.resume(ctx)
	defer h.background.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	h.background.ctx = ctx
	h.background.Go(func() { h.auto.watchPreferred(ctx) })
	if h.Kind.HasDatabase() {
		h.background.Go(func() { h.auto.watchFaults(ctx) })
		h.background.Go(func() { h.eligibility.watchCompatibility(ctx) })
		h.background.Go(func() { h.minority.keepRenewingDeadman(ctx) })
	}
	watching := make(chan error, 1)
	go func() { watching <- h.Store.Watch(ctx, h.onView) }()
	ticker := time.NewTicker(tick)
	defer ticker.Stop()
	defer h.lease.stopRenewing()
	defer h.task.cancel()
	for ctx.Err() == nil {
		select {
		case <-h.wakeup: // first, so that the simulator's order does not depend on chance
		default:
			select {
			case <-ctx.Done():
				return nil
			case err := <-watching:
				if ctx.Err() != nil {
					return nil
				}
				return fmt.Errorf("watch the cluster's state: %w", err)
			case <-ticker.C:
			case <-h.wakeup:
			}
		}
		h.handOver.runPending(ctx)
		h.step(ctx)
	}
	return nil
}

// Wake makes the driver observe now.
func (h *Handler) Wake() { wait.Wake(h.wakeup) }

// resume continues after a restart. An active node adopts its session. Whatever was half done
// begins again from the state fenced.
func (h *Handler) resume(ctx context.Context) {
	s := h.state.get()
	if s.State == cluster.Active {
		err := h.lock.adopt(ctx, s.LockEpoch)
		if err == nil {
			return
		}
		h.Log.Warn("leader session not adopted", "epoch", s.LockEpoch, "error", err)
	}
	switch {
	case s.State == cluster.Active && s.Paused:
		h.enter(cluster.Decision{To: cluster.Paused, Reason: "handler-runner was restarted while the cluster was paused"})
	case s.State == cluster.Active, s.State == cluster.Promoting, s.State == cluster.Rejoining:
		h.enter(cluster.Decision{To: cluster.Fenced, Reason: "handler-runner was restarted while " + string(s.State)})
	}
	// The former process may not have finished its fence.
	h.db.mayBePrimary.Store(h.state.get().State == cluster.Fenced && s.State != cluster.Rejoining)
}

// onView takes a view from the watch.
func (h *Handler) onView(v cluster.View, ok bool) {
	before, after := h.view.set(v, ok)
	if before.Leader.Held && !after.Leader.Held && after.Leader.Node == h.Node {
		h.lease.renewNow()
	}
	if after.Paused() && !before.Paused() {
		h.lease.disarmDeadman() // there may be no further renewal
	}
	h.Wake() // before the disk is waited for
	h.view.save(before, after)
}

// step is one round: observe, decide, act.
func (h *Handler) step(ctx context.Context) {
	h.state.changing.Lock()
	h.state.applyView(h.view.get())
	h.state.recordServed(time.Now())
	h.state.shareFilesWithStandby(h.Node, h.db.cached())
	h.state.changing.Unlock()
	h.task.observe()
	o := h.observe(ctx)
	h.hasObserved.Store(true)
	h.events.record(ctx, o)
	h.healer.cancelOutdatedClaim(o)
	h.rejoiner.cancelOutdated(o.View.Leader)
	d := cluster.Decide(o)
	if d.To != o.State {
		h.task.cancel()
		h.enter(d)
	}
	h.setDeadman(o.State, d) // after enter, whose writes may hang on the disk
	if o.State == cluster.Active && d.To == cluster.Fenced && !o.View.Leader.HandingOver {
		h.failedAt = time.Now()
	}
	if d.To != cluster.Active && o.Running == cluster.No {
		h.lease.release(ctx) // at once, so that a slow unit cannot delay the election
	}
	if d.To == cluster.Promoting && o.Promotion == cluster.Yes {
		try, cancel := context.WithTimeout(ctx, observeTimeout)
		h.lease.enforceChecks(try) // only the checks end the wait for a server that has frozen since
		cancel()
	}
	h.actOn(ctx, d, o)
	// After a failed fence, the lock is released in a later round. A pending promotion denies clients.
	if d.To != cluster.Active && d.To != cluster.Promoting && (h.db.cached().Primary == cluster.No || o.Running == cluster.No) {
		h.lease.release(ctx)
	}
	if d.To != o.State {
		h.Wake()
	}
}

// observe collects what cluster.Decide needs. What cannot be found out stays unknown.
func (h *Handler) observe(ctx context.Context) cluster.Observation {
	// A promotion gets the lease, saves its epoch, promotes, and succeeds. Read that in reverse order.
	hadSucceeded := h.state.get().Promotion == cluster.Yes
	db := h.db.observe(ctx)
	primary := h.db.countsAsPrimary(db)
	now, view, state := time.Now(), h.view.status(), h.state.get()
	if state.Promotion == cluster.Yes && !hadSucceeded { // db may still show a standby
		state.Promotion = cluster.Unknown
	}
	valid, _ := h.lease.valid(now)
	o := cluster.Observation{
		Self: h.Node, View: view.View, Fresh: view.Fresh, Verdict: h.Verdict().Verdict,
		State: state.State, Promise: state.Promise, Paused: state.Paused, Promotion: state.Promotion,
		Lease: cluster.TriOf(valid), LeaseEpoch: state.LockEpoch, JustFailed: now.Sub(h.failedAt) < failoverTime,
		Running: db.Running, Primary: primary, Complete: db.Complete, NeedsRestart: db.RestartReason() != "",
		Overdue: cluster.TriOf(!view.ChangedAt.IsZero() && now.Sub(view.ChangedAt) > overdueAfter(view.View, h.Node)),
	}
	if view.Info != nil && db.SystemID != "" {
		o.Foreign = cluster.TriOf(db.SystemID != view.Info.SystemID)
	}
	o.OutsideUnit = h.db.outsidePID.Load() != 0
	o.Reverted = cluster.IsRevertedPrimary(db, view.Sync.Floor)
	o.MinorityElected = h.minority.observe(o.Verdict)
	o.JustObserved = now.Sub(h.db.lastReplicated()) < view.Options(h.Node).Stretch(minoritySilence)
	h.healer.forgetMinority(o)
	o.Rebuilt = cluster.TriOf(h.rejoiner.isInconsistent(db))
	o.AwaitsWAL, o.NeedsRecovery = h.stall.observe(now, db)
	o.Rebuilding = cluster.TriOf(h.task.isRunning(cluster.Rejoin))
	o.Diverged = h.ancestry.hasDiverged(ctx, o, db)
	// A minority has nothing to claim if the active node has all of its WAL.
	o.MinorityUndecided = cluster.TriOf(state.undecidedMinority(h.Node) != nil && !isDirectoryGone(db) && o.Diverged != cluster.No)
	o.LacksWAL = h.follower.lacksWAL(now, o, db)
	h.progress.observe(o)
	return o
}

// overdueAfter returns how long a node waits for the elected one to take the lock. That must
// outlast the elected node's lease: in a hand-over it can lose the lock, and stay open until the
// lease ends. The dead man's switch has fenced it after two TTLs; see deadmanLead.
func overdueAfter(v cluster.View, node string) time.Duration {
	return max(v.Options(node).Stretch(lockTimeout), 2*sessionTTL(v, v.Elected.Node))
}

// enter changes the node's state, and saves it before any action follows.
func (h *Handler) enter(d cluster.Decision) {
	h.state.changing.Lock()
	defer h.state.changing.Unlock()
	epoch, from := h.view.get().Elected.Epoch, h.state.get().State
	h.state.set(func(n *nodeState) {
		n.State, n.Reason, n.Since, n.Promotion = d.To, d.Reason, time.Now(), cluster.Unknown
	})
	h.db.setFollowedEpoch(0)
	h.sync.reset()
	if from == cluster.ActiveMinority {
		h.minority.setElected(cluster.Unknown)
	}
	// A promotion must be fast. It is saved with the lock; before that, the node is still a
	// standby.
	if d.To != cluster.Promoting {
		_ = h.state.save() // logged there
	}
	h.Log.Info("state", "from", string(from), "to", string(d.To), "reason", d.Reason, "detail", d.Detail, "epoch", epoch)
	h.Journal.Write(cluster.EventState, epoch, fmt.Sprintf("%s is %s: %s", h.Node, d.To, d.Reason),
		cluster.StateChange{From: from, To: d.To, Detail: d.Detail})
}

// actOn does the actions of a decision.
func (h *Handler) actOn(ctx context.Context, d cluster.Decision, o cluster.Observation) {
	fenceFailed := false
	for _, a := range d.Do {
		// The lock must not be released while PostgreSQL may be open. No later round stops all units.
		if fenceFailed && a != cluster.StopAllUnits {
			continue
		}
		if err := h.act(ctx, a, o); err != nil {
			h.Log.Warn("action failed", "action", string(a), "state", string(d.To), "epoch", o.View.Elected.Epoch, "error", err)
			fenceFailed = fenceFailed || a == cluster.Fence
		} else if a == cluster.Fence && fencesNode(d) {
			h.lease.extendForFence(actionTimeout) // the leader units are next
		}
	}
	switch {
	case !fencesNode(d):
	case ctx.Err() != nil: // this process ends, and each later one could postpone the switch again
		h.lease.extendForFence(0)
	case !fenceFailed:
		h.lease.disarmDeadman()
	}
}

// act does one action. A long one starts as the task.
func (h *Handler) act(ctx context.Context, a cluster.Action, o cluster.Observation) error {
	short, cancel := context.WithTimeout(ctx, actionTimeout)
	defer cancel()
	switch a {
	case cluster.RunElection:
		h.elector.start(ctx, o.View.Elected.Epoch)
	case cluster.Promote:
		h.promoter.start(ctx)
	case cluster.Rejoin:
		h.rejoiner.start(ctx, o.View.Leader.Epoch)
	case cluster.Recover:
		h.stall.startRecovery(ctx)
	case cluster.ElectMinority:
		h.minority.startElection(ctx)
	case cluster.ServeMinority:
		h.minority.startServing(ctx)
	case cluster.Claim:
		h.healer.start(ctx, o.View.Elected.Epoch)
	case cluster.AllowReads:
		return h.Postgres.AllowClients(short, true)
	case cluster.DenyClients:
		h.db.setFollowedEpoch(0) // so that the next follow allows clients again
		return h.Postgres.AllowClients(short, false)
	case cluster.Fence:
		return h.fence(short)
	case cluster.StartPostgres:
		return h.db.start(short)
	case cluster.Follow:
		return h.follower.follow(short, o)
	case cluster.Maintain:
		return h.sync.maintain(short, o)
	case cluster.Retake:
		return h.lock.retake(short)
	case cluster.Release:
		h.lease.release(short)
	case cluster.LeaveConsul:
		return h.leaveConsul(short)
	case cluster.StartAlwaysUnits:
		return h.startUnits(short, o, h.AlwaysUnits)
	case cluster.StartLeaderUnits:
		return h.startUnits(short, o, h.LeaderUnits)
	case cluster.StopLeaderUnits:
		return h.units.stop(short, h.LeaderUnits)
	case cluster.StopAllUnits:
		return errors.Join(h.units.stop(short, h.LeaderUnits), h.units.stop(short, h.AlwaysUnits))
	default:
		return fmt.Errorf("no such action: %s", a)
	}
	return nil
}

// startUnits waits for a slow systemd at most until the lease ends, or for startWait if that is
// later. The fence is due then.
func (h *Handler) startUnits(ctx context.Context, o cluster.Observation, units []string) error {
	if o.Lease == cluster.Yes {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, max(time.Until(h.lease.end(o.LeaseEpoch)), startWait))
		defer cancel()
	}
	return h.units.start(ctx, units)
}

// leaveConsul runs once. The Handler keeps running, to report that this node was removed.
func (h *Handler) leaveConsul(ctx context.Context) error {
	if h.hasLeft.Load() {
		return nil
	}
	if err := h.Leave(ctx); err != nil {
		return err
	}
	h.hasLeft.Store(true)
	h.Log.Info("left the cluster")
	return nil
}
