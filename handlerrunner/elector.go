package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// answerGrace is how long an election waits for the remaining nodes, if it has enough answers.
	answerGrace = 300 * time.Millisecond
	// urgentAfter is how long elections wait for a node without a warning to fetch the WAL that it
	// lacks.
	urgentAfter = 10 * time.Second
	// maxCatchUp bounds one attempt to fetch that WAL. It is enough for a segment at 1.2 Mbit/s.
	maxCatchUp = 2 * time.Minute
)

var errElectionOver = errors.New("the election is over")

// elector holds elections: it collects the answers of all managers, lets election.Elect choose, and
// writes the winner to Consul. All standbys do that at the same time, and choose the same node.
type elector struct {
	*Options
	state      *stateStore
	view       *viewCache
	db         *localDatabase
	voter      *voter
	minority   *minority
	lastWrites *lastWrites
	task       *task
	background *background

	mu        sync.Mutex
	waiting   election.Wait   // for nodes that may serve a minority
	undecided error           // why the last election had no winner
	vacant    cluster.Epoch   // the epoch that it should have ended
	vetoes    election.Vetoes // of the last election

	servedAt atomic.Uint64 // the LeaderIndex at which electedStillServes was last true; 0 once it is false

	lastCatchUpLimit time.Duration // zero unless that limit was too short; guarded by changing
}

// start runs an election as the task. vacant is the epoch that has no active node.
func (e *elector) start(ctx context.Context, vacant cluster.Epoch) {
	e.task.startIfDue(ctx, cluster.RunElection, func(ctx context.Context) error { return e.elect(ctx, vacant) }, func(err error) {
		e.mu.Lock()
		e.undecided, e.vacant = err, vacant
		e.mu.Unlock()
		if err != nil {
			e.Log.Warn("election undecided", "error", err)
			e.task.backOff(retryAfter)
		}
	})
}

// whyUndecided returns why this node's elections find no successor for the current epoch, or "".
func (e *elector) whyUndecided(view cluster.View) string {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.undecided == nil || view.Leader.Held || view.Elected.Epoch != e.vacant {
		return ""
	}
	return e.undecided.Error()
}

func (e *elector) elect(ctx context.Context, vacant cluster.Epoch) error {
	began, seen := time.Now(), e.view.get()
	view, err := e.Store.View(ctx)
	if err != nil {
		return fmt.Errorf("election: %w", err)
	}
	if view.Leader.Held || view.Elected.Epoch != vacant || view.CheckNotOlder(seen) != nil {
		return nil // another node was faster; the watch will deliver the result
	}
	if view.SyncMode() == cluster.Async && e.electedStillServes(ctx, view) {
		return fmt.Errorf("election: %s is still active, although it has lost the lock; "+
			"if that lasts, repair its Consul agent, or shut that host down", view.Elected.Node)
	}
	return e.runElection(ctx, election.Ballot{
		View: view, Epoch: e.nextEpoch(view), Avoid: election.StalledWinners(view),
		Urgent: time.Since(e.view.status().ChangedAt) > urgentAfter,
	}, began)
}

// electedStillServes reports whether the elected node says that it is open. Without Consul it stays
// open if its sync set is empty, or in a pause. It then misses a change to async, or the resume.
// A dead node must not delay the failover, so only one that has just said so gets much time.
func (e *elector) electedStillServes(ctx context.Context, view cluster.View) bool {
	elected, member := view.Nodes[view.Elected.Node]
	if !member || elected.Name == e.Node {
		return false
	}
	limit := answerGrace
	if at := e.servedAt.Swap(0); at != 0 && at == view.LeaderIndex {
		limit = requestTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	r, err := e.Peers.Report(ctx, elected)
	serves := err == nil && r.Open
	if serves {
		e.servedAt.Store(view.LeaderIndex)
	}
	return serves
}

// electedServedMinority reports whether the elected node says that it has served a minority. This
// node cannot always suspect that by itself: the clocks of a suspended virtual machine stand still.
// A dead node must not delay the failover, so one that misses the probes is not asked.
func (e *elector) electedServedMinority(view cluster.View) bool {
	name := view.Elected.Node
	if name == e.Node || !view.MayServeMinority(name) || slices.Contains(e.Verdict().Missing, name) {
		return false
	}
	ctx, cancel := context.WithTimeout(e.background.ctx, answerGrace)
	defer cancel()
	r, err := e.Peers.Report(ctx, view.Nodes[name])
	return err == nil && r.Partition.ServedBy() == name
}

// hasYielded reports whether this node has ended the current epoch's promotion for the winner of a
// claim. An election without the winner's answer would choose this node again.
func (e *elector) hasYielded(view cluster.View) bool {
	epoch := e.state.get().YieldedIn
	return epoch != 0 && epoch == view.Elected.Epoch
}

// checkVacant fails if the elected node still serves. With an empty sync set it does so without the
// lock, in failsafe mode. A silent node passes, because the operator has said that it is lost.
func (e *elector) checkVacant(ctx context.Context) error {
	view := e.view.get()
	elected, member := view.Nodes[view.Elected.Node]
	if !member || view.Leader.Held {
		return nil // force judges the lock by a fresh view
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	switch r, err := e.Peers.Report(ctx, elected); {
	case err != nil || !r.Open:
		return nil
	case view.Paused():
		return fmt.Errorf("%s is still active without the lock, because the cluster is paused; "+
			"'understudy cluster resume' fences it and allows an election", elected.Name)
	}
	return fmt.Errorf("%s is still active, although it does not reach Consul; repair its Consul agent, or shut that host down first", elected.Name)
}

// force elects this node, even if it lacks acknowledged commits.
func (e *elector) force(ctx context.Context) error {
	if !e.Kind.HasDatabase() {
		return fmt.Errorf("%s is a %s and cannot be active", e.Node, e.Kind)
	}
	began := time.Now()
	view, err := e.Store.View(ctx)
	if err != nil {
		return fmt.Errorf("force: %w", err)
	}
	if view.Leader.Held {
		return fmt.Errorf("force: %s holds the leader lock", view.Leader.Node)
	}
	epoch := max(e.nextEpoch(view), e.nextEpoch(e.view.get())) // Consul may have been restored
	return e.runElection(ctx, election.Ballot{View: view, Epoch: epoch, Target: e.Node, Forced: true}, began)
}

// nextEpoch returns an epoch above the current one, and not below this node's promise.
func (e *elector) nextEpoch(view cluster.View) cluster.Epoch {
	return max(view.Elected.Epoch+1, e.state.get().Promise)
}

// runElection runs one election and writes its result. b may have some answers already.
func (e *elector) runElection(ctx context.Context, b election.Ballot, began time.Time) error {
	answers, silent := e.collect(b)
	b.Answers = append(b.Answers, answers...)
	b = b.AvoidingTimedOutWinner()
	e.mu.Lock()
	b, e.vetoes = e.vetoes.Apply(b)
	e.mu.Unlock()
	e.lastWrites.addTo(ctx, b.View, b.Answers)
	e.mu.Lock()
	b, e.waiting = e.waiting.Apply(time.Now(), b)
	e.mu.Unlock()
	out := election.Elect(b)
	asked := time.Since(began)
	if out.Winner == "" {
		if i := slices.IndexFunc(silent, func(r election.Rejected) bool { return r.Node == b.Target }); b.Forced && i >= 0 {
			return fmt.Errorf("%s cannot be elected now: %s", b.Target, silent[i].Reason)
		}
		for _, a := range b.Answers {
			if a.Epoch > b.Epoch {
				return fmt.Errorf("election for epoch %d: %s has already promised epoch %d", b.Epoch, a.Node, a.Epoch)
			}
		}
		if out.CatchUpNode == e.Node {
			if err := e.catchUp(b, out.CatchUpSource); err != nil {
				e.Log.Warn("WAL catch-up failed", "from", out.CatchUpSource, "epoch", b.Epoch, "error", err)
			}
		}
		slices.SortFunc(silent, func(x, y election.Rejected) int { return strings.Compare(x.Node, y.Node) })
		for _, r := range silent {
			out.Rejected = append(out.Rejected, election.Rejected{Node: r.Node, Reason: "it gave no answer: " + r.Reason})
		}
		return fmt.Errorf("election for epoch %d: no winner: %s", b.Epoch, out.Explain())
	}
	ok, err := e.Store.SetElected(ctx, b.View, cluster.Assignment{
		Node: out.Winner, Epoch: b.Epoch, Reason: out.Reason, By: e.Node, At: time.Now(),
		MaxTimeline: election.MaxTimeline(b), Past: b.Past(out.Winner), Stalled: b.Avoid, Minority: out.Minority, GivenUp: out.GivenUp,
	})
	if err != nil {
		return fmt.Errorf("elect %s for epoch %d: %w", out.Winner, b.Epoch, err)
	}
	if ok {
		e.Log.Info("elected", "winner", out.Winner, "epoch", b.Epoch, "reason", out.Reason, "asked", asked, "took", time.Since(began))
		e.Journal.Write(cluster.EventElected, b.Epoch, fmt.Sprintf("%s is to be active: %s", out.Winner, out.Reason), election.Record{
			From: b.View.Elected.Node, Winner: out.Winner, Rejected: out.Rejected, Answers: b.Answers, Silent: silent,
			Detected: began, AskedMs: asked.Milliseconds(),
		})
		if out.Minority != nil && out.Minority.Node == out.Winner && b.Target == "" { // a hand-over records its own reason
			e.Journal.Write(cluster.EventHeal, b.Epoch, fmt.Sprintf("%s; the option heal is %s", out.Reason, b.View.Options("").Get("heal")), nil)
		}
	}
	return nil
}

// describe returns what this node knows about its own past.
func (e *elector) describe() election.Elector {
	s, last := e.view.status(), e.db.lastReplicated()
	return election.Elector{
		Node: e.Node, State: e.state.get().State, CutOffAt: e.minority.lastCutOff(),
		Away: max(s.ChangedAt.Sub(last), s.UnreachableAt.Sub(last)),
	}
}

func (e *elector) currentWait() election.Wait {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.waiting
}

// reply is the result of asking one node.
type reply struct {
	election.Answer
	from string
	err  error
}

// collect asks all managers whose answer b lacks, and lists those that gave none.
//
// If the election ends early, the remaining requests continue, so that a node which is still open
// learns of it. If this node suspects a minority, it waits for all nodes, and counts a silent node
// as one that serves it.
func (e *elector) collect(b election.Ballot) (answers []election.Answer, silent []election.Rejected) {
	missing := slices.DeleteFunc(b.View.Managers(), func(name string) bool {
		return slices.ContainsFunc(b.Answers, func(a election.Answer) bool { return a.Node == name })
	})
	replies := make(chan reply, len(missing))
	for _, name := range missing {
		e.background.Go(func() { replies <- e.ask(b.View.Nodes[name], b) })
	}
	waiting := e.currentWait()
	waitForAll := waiting.Suspects(time.Now(), b.View, e.describe())
	grace := time.NewTimer(answerGrace)
	defer grace.Stop()
	waitForAll = waitForAll || e.hasYielded(b.View) || e.electedServedMinority(b.View)
	for graceIsOver := false; len(missing) > 0; {
		select {
		case r := <-replies:
			missing = without(missing, r.from)
			if r.err != nil {
				silent = append(silent, election.Rejected{Node: r.from, Reason: r.err.Error()})
			}
			switch {
			case r.err == nil:
				answers = append(answers, r.Answer)
			case waitForAll:
				answers = append(answers, waiting.ForSilent(time.Now(), b.View, r.from))
			}
		case <-grace.C:
			graceIsOver = true
		}
		soFar := b
		soFar.Answers = slices.Concat(b.Answers, answers)
		// An answer that has arrived counts, even if the grace period ended before it was read.
		if !waitForAll && len(replies) == 0 && soFar.EndsEarly(e.Node, missing, graceIsOver) {
			break
		}
	}
	slices.SortFunc(answers, func(x, y election.Answer) int { return strings.Compare(x.Node, y.Node) })
	for _, name := range missing {
		silent = append(silent, election.Rejected{Node: name, Reason: "the election was decided before it answered"})
	}
	return answers, silent
}

func (e *elector) ask(node cluster.Node, b election.Ballot) reply {
	ctx, cancel := context.WithTimeout(e.background.ctx, requestTimeout)
	defer cancel()
	r := reply{from: node.Name}
	if node.Name == e.Node {
		r.Answer, r.err = e.voter.answer(ctx, e.Node, b.Epoch, b.View.LeaderIndex)
		if !b.Forced {
			r.Answer = r.WithUnreplayable(e.state.get().Unreplayable)
		}
	} else {
		r.Answer, r.err = e.Peers.Detach(ctx, node, b.Epoch, b.View.LeaderIndex)
	}
	if r.err != nil {
		e.Log.Info("no answer", "node", node.Name, "epoch", b.Epoch, "error", r.err)
	}
	return r
}

// catchUp fetches WAL from a standby that has more than this node, but cannot be active. That
// standby may be the only one with all acknowledged commits. This node can then win the next
// election.
//
// Both nodes have promised the epoch. So the source's WAL is final, and neither confirms a commit
// of the former active node.
func (e *elector) catchUp(b election.Ballot, source string) error {
	goal := b.Answers[slices.IndexFunc(b.Answers, func(a election.Answer) bool { return a.Node == source })].Position
	ctx, cancel := context.WithTimeout(e.background.ctx, requestTimeout)
	defer cancel()
	node := b.View.Nodes[source]
	offer, err := e.Peers.OfferWAL(ctx, node, b.Epoch)
	if err != nil {
		return err
	}
	e.state.changing.Lock()
	defer e.state.changing.Unlock()
	if e.state.get().Promise != b.Epoch || e.db.followedEpoch() != 0 {
		return errElectionOver
	}
	if err := e.state.recordOrigins(offer.Origins); err != nil {
		return err
	}
	began := time.Now()
	if err = e.Postgres.Follow(ctx, cluster.Upstream{Node: node, FencingToken: offer.FencingToken}); err == nil {
		err = e.receiveUpTo(goal.LSN, b.Epoch)
	}
	e.Log.Info("WAL catch-up", "from", source, "epoch", b.Epoch, "took", time.Since(began), "error", err)
	if err == nil {
		e.Journal.Write(cluster.EventCatchUp, b.Epoch, fmt.Sprintf("%s fetched the WAL up to %s from %s, which cannot be active", e.Node, goal, source), nil)
	}
	end, cancel := context.WithTimeout(e.background.ctx, requestTimeout)
	defer cancel()
	_, detachErr := e.Postgres.Detach(end)
	return errors.Join(err, detachErr)
}

// receiveUpTo waits for the WAL of a catch-up. The caller holds changing, which blocks this node's
// driver and its answers to elections. So the first attempt is short. But PostgreSQL begins each
// attempt at the start of a segment, so the limit doubles while attempts end in mid-stream.
func (e *elector) receiveUpTo(goal wal.LSN, epoch cluster.Epoch) error {
	limit := min(max(requestTimeout, 2*e.lastCatchUpLimit), maxCatchUp)
	e.lastCatchUpLimit = 0
	for began, streamed := time.Now(), time.Now(); ; {
		db, err := e.observeCatchUp()
		if db.Streaming {
			streamed = time.Now()
		}
		switch {
		case err != nil || db.Position.LSN >= goal:
			return err
		case e.view.get().Elected.Epoch >= epoch:
			return errElectionOver
		case db.Streaming && time.Since(began) > limit:
			e.lastCatchUpLimit = limit
			return fmt.Errorf("the WAL has not arrived within %s", limit)
		case time.Since(streamed) > requestTimeout:
			return errors.New("PostgreSQL does not stream")
		}
		if err := wait.Sleep(e.background.ctx, walPoll); err != nil {
			return err
		}
	}
}

func (e *elector) observeCatchUp() (cluster.Database, error) {
	ctx, cancel := context.WithTimeout(e.background.ctx, requestTimeout)
	defer cancel()
	db, err := e.Postgres.Observe(ctx)
	if err == nil && db.ReplayPreventsStreaming() {
		err = e.Postgres.UnblockReplay(ctx, true) // as this node's promotion would
	}
	return db, err
}
