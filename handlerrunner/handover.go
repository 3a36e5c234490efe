package handlerrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// consulRetry is the pause before a hand-over asks Consul again.
	consulRetry = 100 * time.Millisecond
	// recheckEvery is how long a hand-over that waits relies on its last check.
	recheckEvery = time.Second
	// lastFilesTimeout bounds the wait for the last uploads. It is part of the outage, and must end
	// well before the standbys start an election of their own (lockTimeout).
	lastFilesTimeout = 500 * time.Millisecond
	// shutdownPrepareTimeout is the time for a checkpoint and for unsent files when the host shuts
	// down.
	shutdownPrepareTimeout = 2 * time.Second
	// A hand-over should end while logind delays a shutdown. So the wait for the leader units and
	// their files ends shutdownReserve earlier. defaultShutdownDelay is logind's default.
	shutdownReserve      = 2 * time.Second
	defaultShutdownDelay = 5 * time.Second
	// successorTimeout is how long a host that shuts down waits for its successor to open. Until
	// then the successor may need it as a standby.
	successorTimeout = 5 * time.Second
)

// errNoConsul ends a hand-over before it has stopped PostgreSQL, so the caller may repeat it.
var errNoConsul = errors.New("Consul is unavailable")

// errCannotLock refuses a target. The caller may repeat the hand-over: a healthy target needs a
// moment after its restart, or after Consul has elected a leader.
var errCannotLock = errors.New("cannot take the leader lock")

// errLacksAddress refuses a target that clients could not reach.
var errLacksAddress = errors.New("cannot take the address")

// These errors end a hand-over that has denied clients, and would lose commits.
var (
	errLacksWAL       = errors.New("the last commits have not reached")
	errSessionsRemain = errors.New("cannot end the clients' sessions")
)

// request asks the driver for a hand-over or a forced election.
type request struct {
	target    string // empty: the best standby
	why       string // for the event
	claim     *claim // the target has served a minority, whose database is kept
	forced    bool   // this node is to be active, whatever it lacks
	skipFiles bool   // do not wait until the successor has every file
	manual    bool   // an operator's command has asked
	failback  bool   // the target is the preferred primary, and nothing fails here
	fault     bool   // the application or a folder fails here

	stoppedBy time.Time // ends the wait for the leader units and their files; zero unless the host shuts down
	refused   error     // of the check before a shutdown, which has no time for another

	ctx  context.Context // of the caller
	done chan error
}

// stepTimeout bounds one wait for the leader units or their files.
func (r request) stepTimeout() time.Duration {
	if r.stoppedBy.IsZero() {
		return actionTimeout
	}
	return min(actionTimeout, time.Until(r.stoppedBy))
}

// handOver moves the active role to another node without a failure. Callers prepare it in their own
// goroutine; the driver then stops PostgreSQL and holds the election. handovercheck.go says when a
// hand-over is refused.
//
// A hand-over waits for files four times:
//
//  1. for the backlog, while this node still serves clients;
//  2. for what the leader units have saved at their stop;
//  3. for the last uploads, when PostgreSQL has stopped and no more can be acknowledged;
//  4. for whatever the third wait had no time for, while the successor merges it.
type handOver struct {
	*Options
	state      *stateStore
	view       *viewCache
	db         *localDatabase
	units      *appUnits
	lease      *leaseKeeper
	lock       *leaderLock
	voter      *voter
	elector    *elector
	lastWrites *lastWrites
	wake       func() // wakes the driver

	requests chan request
}

// to implements Handler.HandOver.
func (h *handOver) to(ctx context.Context, r request) error {
	if err := retryWithoutConsul(ctx, func() error { return h.check(ctx, r) }); err != nil {
		return err
	}
	if err := h.waitForFiles(ctx, r, 1, h.successors(r)...); err != nil {
		return fmt.Errorf("hand over: %w", err)
	}
	// A checkpoint now shortens the one at shutdown, which is part of the outage. It may take long,
	// so it must not run in the driver, which watches the lease.
	if err := h.Postgres.Checkpoint(ctx); err != nil {
		// The fault may have the same cause, such as a table's file that PostgreSQL cannot open.
		if !r.fault || !h.standbysSuffice() {
			return fmt.Errorf("hand over: %w", err)
		}
		h.Log.Warn("no checkpoint before the hand-over", "error", err)
	}
	if err := retryWithoutConsul(ctx, func() error { return h.submit(ctx, r) }); err != nil || r.target == "" {
		return err
	}
	if err := h.waitForFiles(ctx, r, 1, r.target); err != nil {
		return fmt.Errorf("%s is elected; keep %s running until it has merged the last files: %w", r.target, h.Node, err)
	}
	return nil
}

// retryWithoutConsul repeats do for as long as Consul may need to elect a leader, and the target to
// notice. The driver cannot wait that long itself, because it watches the lease.
func retryWithoutConsul(ctx context.Context, do func() error) error {
	const electionTime = 8 * time.Second
	noConsul := func(err error) bool { return errors.Is(err, errNoConsul) || errors.Is(err, errCannotLock) }
	return wait.RetryIf(ctx, consulRetry, electionTime, noConsul, do)
}

// submit passes a request to the driver, and waits for the result.
func (h *handOver) submit(ctx context.Context, r request) error {
	r.ctx, r.done = ctx, make(chan error, 1)
	select {
	case h.requests <- r:
		h.wake()
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-r.done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// runPending executes a submitted request, if there is one. The driver calls it.
func (h *handOver) runPending(ctx context.Context) {
	select {
	case r := <-h.requests:
		switch {
		case r.ctx.Err() != nil:
		case r.forced:
			r.done <- h.elector.force(ctx)
		default:
			err := r.refused
			if err == nil {
				err = h.run(ctx, r)
			}
			if err != nil && !r.stoppedBy.IsZero() {
				err = errors.Join(err, h.stepDown(ctx, r))
			}
			r.done <- err
		}
	default:
	}
}

// run stops PostgreSQL cleanly, so that every connected standby has all WAL, and then holds an
// election without this node. Meanwhile the leader key keeps standbys from starting their own.
func (h *handOver) run(ctx context.Context, r request) error {
	if err := h.check(ctx, r); err != nil {
		return err
	}
	view, db, state := h.view.get(), h.db.cached(), h.state.get()
	began, successors := time.Now(), h.successors(r)
	// Stopping PostgreSQL fails the checks and can free the lock, so the key must say why before that.
	// The driver must not wait for the answer beyond its lease.
	try, cancel := context.WithTimeout(ctx, min(leaseTTL, sessionTTL(view, h.Node)))
	defer cancel()
	handingOver := cluster.Leader{Node: h.Node, Epoch: state.LockEpoch, Timeline: db.Position.Timeline, HandingOver: true, Origins: view.Leader.Origins}
	if err := h.lease.held().Update(try, handingOver); err != nil {
		return fmt.Errorf("hand over: %w: %w", errNoConsul, err)
	}
	text := fmt.Sprintf("%s hands over to %s", h.Node, cmp.Or(r.target, "the best standby"))
	if !r.manual && r.claim == nil { // a heal has an event of its own
		text += ": " + r.why
	}
	h.Journal.Write(cluster.EventHandOver, view.Elected.Epoch, text, cluster.HandOver{To: r.target, Why: r.why, Manual: r.manual})
	if err := h.stopApplication(ctx, r, successors); err != nil {
		if r.claim != nil || errors.Is(err, errLacksWAL) || errors.Is(err, errSessionsRemain) {
			// At once, even if Consul is down.
			err = errors.Join(err, h.Postgres.AllowClients(ctx, true))
		}
		return fmt.Errorf("hand over: %w", err)
	}
	h.lock.handingOver.Store(true)
	defer h.lock.handingOver.Store(false)
	if err := h.db.fence(ctx, stopTimeout); err != nil {
		return fmt.Errorf("hand over: %w", err)
	}
	h.waitForLastFiles(ctx, r, successors)
	// If the election below fails, an ordinary one follows after lockTimeout.
	h.lease.release(ctx)
	h.SetDeadman(time.Time{}) // now, so that the address is free when the successor asks for it
	if err := h.electSuccessor(ctx, r, began); err != nil {
		if h.view.get().Paused() { // then the driver does not start it; the pause may be new
			err = errors.Join(err, h.db.start(ctx))
		}
		return fmt.Errorf("hand over: %w; an ordinary election follows", err)
	}
	now, err := h.Store.View(ctx)
	if err != nil {
		return fmt.Errorf("hand over: %w", err)
	}
	if r.target != "" && now.Elected.Node != r.target {
		return fmt.Errorf("hand over: %s became active instead of %s: %s", now.Elected.Node, r.target, now.Elected.Reason)
	}
	if r.claim != nil {
		h.Journal.Write(cluster.EventHeal, now.Elected.Epoch, fmt.Sprintf("%s yields to %s: %s", h.Node, r.target, r.why), nil)
	}
	return nil
}

// stopApplication is the part of a hand-over that can be undone. It judges a claim first, so that
// what a unit commits at its stop cannot decide the heal.
func (h *handOver) stopApplication(ctx context.Context, r request, successors []string) error {
	if err := h.recheckClaim(ctx, r.claim); err != nil {
		return err
	}
	if err := h.stopLeaderUnits(ctx, r); err != nil {
		return err
	}
	if err := h.waitForSavedFiles(ctx, r, successors); err != nil {
		return err
	}
	return h.waitForLastCommits(ctx, r, successors)
}

// waitForLastCommits denies clients and waits until the nodes have all WAL, in sync_mode async. A
// shutdown of PostgreSQL is killed after stopTimeout, and a node that lags could then still win.
// A node that fails or shuts down hands over even so.
func (h *handOver) waitForLastCommits(ctx context.Context, r request, nodes []string) error {
	if !r.manual && !r.failback || h.view.get().SyncMode() != cluster.Async {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	if err := h.denyClients(ctx); err != nil {
		return err
	}
	var end wal.LSN
	lagging := nodes
	err := wait.Until(ctx, walPoll, func() (bool, error) {
		db, err := h.Postgres.Observe(ctx)
		if end = cmp.Or(end, db.Position.LSN); err != nil || end == 0 {
			return false, err
		}
		lagging = without(lagging, db.FlushedUpTo(end)...)
		return len(lagging) == 0, nil
	})
	if err == nil {
		return nil
	}
	advice := "try again when LAG in 'understudy cluster nodes list' is lower"
	if others := without(nodes, lagging...); len(others) > 0 {
		advice += ", or run 'understudy cluster set-active " + others[0] + "'"
	}
	return fmt.Errorf("%w %s within %s, so %s stays active; %s: %w",
		errLacksWAL, strings.Join(lagging, " and "), stopTimeout, h.Node, advice, err)
}

// denyClients ends the clients' sessions, and admits no new ones. It gives up after stopTimeout: a
// session can ignore its termination for hours, and no node serves meanwhile.
func (h *handOver) denyClients(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	switch err := h.Postgres.AllowClients(ctx, false); {
	case err == nil:
		return nil
	case ctx.Err() == nil: // it has failed without waiting for a session
		return fmt.Errorf("%w: %w", errSessionsRemain, err)
	default:
		return fmt.Errorf("%w, so %s stays active; look for one that hangs in pg_stat_activity: %w",
			errSessionsRemain, h.Node, err)
	}
}

// stopLeaderUnits fails if the hand-over has become impossible while the units were slow to stop.
func (h *handOver) stopLeaderUnits(ctx context.Context, r request) error {
	if !r.stoppedBy.IsZero() {
		h.stopUnitsForShutdown(ctx, r)
		return nil
	}
	began := time.Now()
	err := h.units.stopInOrder(ctx, h.LeaderUnits, h.units.stopOrKill)
	parts, cancel := context.WithTimeout(ctx, r.stepTimeout())
	defer cancel()
	if err := errors.Join(err, h.units.waitForParts(parts, h.LeaderUnits)); err != nil {
		h.Log.Warn("leader unit not stopped", "error", err)
	}
	if time.Since(began) < recheckEvery {
		return nil
	}
	// The target may need a moment for what the units have written at their stop.
	always := func(error) bool { return true }
	return wait.RetryIf(ctx, consulRetry, recheckEvery, always, func() error { return h.check(ctx, r) })
}

// waitForSavedFiles waits for what the leader units have saved at their stop. The successor's units
// would otherwise start with older files, and overwrite the newer ones. It fails only if the
// hand-over becomes impossible meanwhile.
func (h *handOver) waitForSavedFiles(ctx context.Context, r request, nodes []string) error {
	if len(h.LeaderUnits) == 0 {
		return nil
	}
	timeout, cancel := context.WithTimeout(ctx, r.stepTimeout())
	defer cancel()
	ctx, abort := context.WithCancelCause(timeout)
	defer abort(nil)
	go func() {
		for wait.Sleep(ctx, recheckEvery) == nil {
			if err := h.check(ctx, r); err != nil {
				abort(err)
			}
		}
	}()
	err := h.waitForFiles(ctx, r, len(nodes), nodes...)
	if ctx.Err() != nil && timeout.Err() == nil {
		return context.Cause(ctx)
	}
	if err != nil {
		h.Log.Warn("the leader units may start before their last files arrive", "error", err)
	}
	return nil
}

// recheckClaim denies clients and judges the claim again. If a client has committed meanwhile, this
// node stays active, and markReady undoes the hand-over. c may be nil.
func (h *handOver) recheckClaim(ctx context.Context, c *claim) error {
	if c == nil {
		return nil
	}
	if err := h.denyClients(ctx); err != nil {
		return err
	}
	own := election.Answer{Node: h.Node}
	if last, err := h.lastWrites.local(ctx, c.upTo); err == nil {
		own.LastWrite = &last
	} else {
		h.Log.Warn("cannot read this node's last write", "error", err)
	}
	_, kept := h.lastWrites.judge(own, *c)
	if kept != nil {
		h.Journal.Write(cluster.EventHeal, h.state.get().LockEpoch, fmt.Sprintf("%s stays active: %v", h.Node, kept), nil)
	}
	return kept
}

// electSuccessor holds the election, unless the shutdown took so long that another node has held
// one.
func (h *handOver) electSuccessor(ctx context.Context, r request, began time.Time) error {
	view, err := h.Store.View(ctx)
	if err != nil {
		return err
	}
	if view.Elected.Epoch > h.state.get().LockEpoch && view.Elected.Node != h.Node {
		return nil // the caller checks whether the target has won
	}
	if l := view.Leader; view.Elected.Epoch != h.state.get().LockEpoch || l.Held && l.Node != h.Node {
		return fmt.Errorf("%s was elected meanwhile", view.Elected.Node)
	}
	own, err := h.voter.answerAfterShutdown(ctx, h.elector.nextEpoch(view), view.LeaderIndex)
	if err != nil {
		return err
	}
	if r.claim != nil {
		own.LastWrite = &election.LastWrite{Clock: time.Now()} // recheckClaim has found no write that counts
	}
	return h.elector.runElection(ctx, election.Ballot{
		View: view, Epoch: own.Epoch, Answers: []election.Answer{own}, Exclude: []string{h.Node},
		Target: r.target, Claimed: r.claim != nil,
	}, began)
}

// successors returns the nodes that may win a hand-over: its target, or the electable standbys.
func (h *handOver) successors(r request) (nodes []string) {
	if r.target != "" {
		return []string{r.target}
	}
	view := h.view.get()
	for _, s := range h.db.cached().Standbys {
		if _, member := view.Nodes[s.Name]; member && !view.Options(s.Name).Bool("no_failover") {
			nodes = append(nodes, s.Name)
		}
	}
	return nodes
}

// waitForFiles returns when count of the nodes have every file that was written here so far. The
// hand-over that heals a partition does not wait: two databases are open until it ends.
func (h *handOver) waitForFiles(ctx context.Context, r request, count int, nodes ...string) error {
	if r.skipFiles || r.claim != nil || len(nodes) == 0 {
		return nil
	}
	if err := h.WaitFiles(ctx, cluster.FilesWait{Count: count, Nodes: nodes, Full: true}); err != nil {
		return fmt.Errorf("wait for files: %w", err)
	}
	return nil
}

// waitForLastFiles waits for all standbys that may win. If that takes too long, the hand-over
// continues: this node keeps the files, and its successor merges them.
func (h *handOver) waitForLastFiles(ctx context.Context, r request, nodes []string) {
	ctx, cancel := context.WithTimeout(ctx, lastFilesTimeout)
	defer cancel()
	if err := h.waitForFiles(ctx, r, len(nodes), nodes...); err != nil {
		h.Log.Warn("the next active node will merge the last files", "error", err)
	}
}
