package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

// ErrClaimRefused means that the cluster keeps the active node's database, and not the minority's.
var ErrClaimRefused = errors.New("the majority's database is kept")

// lastWriteTimeout bounds the search for the last commit in the WAL.
const lastWriteTimeout = 20 * time.Second

// maxTransit is how long an answer about the last write may be in transit. That time counts up to
// twice as a difference between the clocks.
const maxTransit = election.ClockSkew / 5

// lastWrites finds out when each side of a partition was last written. That decides which database
// the cluster keeps.
type lastWrites struct {
	*Options
	state *stateStore
	view  *viewCache
	db    *localDatabase
}

// local implements Handler.LastWrite.
func (l *lastWrites) local(ctx context.Context, after wal.LSN) (election.LastWrite, error) {
	ctx, cancel := context.WithTimeout(ctx, lastWriteTimeout)
	defer cancel()
	began, state := time.Now(), l.state.get()
	beforeOwnFork := l.beforeOwnFork(ctx, after)
	w, err := l.Postgres.LastCommit(ctx, after)
	if err != nil {
		return w, err
	}
	l.releaseFilesIfUnwritten(state, after, w)
	w.Took, w.BeforeOwnFork = time.Since(began), beforeOwnFork
	view, db := l.view.get(), l.db.cached()
	w.ServedBy = l.state.get().Minority.ServedBy()
	switch {
	case db.Primary == cluster.Yes, view.Leader.Node == l.Node, w.ServedBy == l.Node: // this node wrote it
	case db.Ahead == nil:
		w.Clock = time.Time{}
	default:
		w.Clock = w.Clock.Add(*db.Ahead)
	}
	return w, nil
}

// beforeOwnFork returns LastWrite.BeforeOwnFork. It leaves most of the time to the main search.
func (l *lastWrites) beforeOwnFork(ctx context.Context, after wal.LSN) time.Time {
	own := l.state.get().Minority
	if own == nil || own.Fork.LSN <= after {
		return time.Time{}
	}
	ctx, cancel := context.WithTimeout(ctx, lastWriteTimeout/4)
	defer cancel()
	w, err := l.Postgres.LastCommit(ctx, own.Fork.LSN)
	if err != nil {
		l.Log.Info("cannot find the last commit before this node's fork", "error", err)
	}
	return w.Before
}

func (l *lastWrites) of(ctx context.Context, node cluster.Node, after wal.LSN) (election.LastWrite, error) {
	if node.Name == l.Node {
		return l.local(ctx, after)
	}
	asked := time.Now()
	w, err := l.MinorityPeers.LastWrite(ctx, node, after)
	return w.Received(asked, time.Now()), err
}

// addTo adds its node's last write to each final answer. Reading the WAL is slow, so it does that
// only if a minority is involved.
func (l *lastWrites) addTo(ctx context.Context, view cluster.View, answers []election.Answer) {
	fork, forked := election.EarliestFork(answers)
	if !forked {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, lastWriteTimeout+requestTimeout)
	defer cancel()
	errs, arrived := make([]error, len(answers)), make([]time.Time, len(answers))
	var all sync.WaitGroup
	for i, a := range answers {
		if a.LastWrite == nil && !a.Serving {
			all.Go(func() {
				answers[i].LastWrite, errs[i] = l.fetch(ctx, view.Nodes[a.Node], a, fork)
				arrived[i] = time.Now()
			})
		} else if a.LastWrite != nil && a.Node == l.Node { // see electSuccessor
			arrived[i] = a.LastWrite.Clock
		}
	}
	all.Wait()
	for i, a := range answers {
		if errs[i] != nil {
			l.Log.Warn("cannot get a node's last write", "node", a.Node, "error", errs[i])
		} else if !arrived[i].IsZero() { // the clocks must show the same moment
			*a.LastWrite = a.LastWrite.Later(time.Since(arrived[i]))
		}
	}
}

// fetch returns the last write that belongs to an answer. An unknown last write may give up the
// minority's database, so it waits for a PostgreSQL that restarts. So may an answer that was long
// in transit, so it asks again, and keeps the fastest answer.
func (l *lastWrites) fetch(ctx context.Context, node cluster.Node, a election.Answer, fork wal.LSN) (*election.LastWrite, error) {
	end := time.Now().Add(election.ShortWait)
	w, err := l.of(ctx, node, fork)
	arrived := time.Now()
	for (err != nil || w.ClockError > maxTransit) && time.Now().Before(end) && wait.Sleep(ctx, retryAfter) == nil {
		again, failed := l.of(ctx, node, fork)
		isBetter := again.ClockError < w.ClockError || !again.At.Equal(w.At) || again.ServedBy != w.ServedBy
		if err != nil || failed == nil && isBetter {
			w, err, arrived = again, failed, time.Now()
		}
	}
	w = w.Later(time.Since(arrived))
	switch {
	case err != nil:
		return nil, err
	case w.ServedBy == "" && node.Name == l.Node: // its promotion may have ended meanwhile
	case w.ServedBy != a.Partition.ServedBy():
		return nil, fmt.Errorf("it has since served another minority, that of %s", w.ServedBy)
	}
	return &w, nil
}

// claim is a request by a minority's primary to become the active node.
type claim struct {
	election.Answer
	at   time.Time // when its last write was read
	upTo wal.LSN   // the active node's position at that time
}

// judge returns why the claimant's database is kept, and not this node's. If it is not, the error
// wraps ErrClaimRefused.
func (l *lastWrites) judge(own election.Answer, c claim) (why string, err error) {
	if why, err = l.compare(own, c); err == nil {
		l.Log.Info("heal", "to", c.Node, "reason", why)
	}
	return why, err
}

// mayWinIfFaster reports whether a claim was long in transit, and may win without that delay.
func (l *lastWrites) mayWinIfFaster(own election.Answer, c claim) bool {
	if c.LastWrite.ClockError <= maxTransit {
		return false
	}
	c.LastWrite = new(c.LastWrite.BestCase())
	_, err := l.compare(own, c)
	return err == nil
}

// compare is judge without the log.
func (l *lastWrites) compare(own election.Answer, c claim) (why string, err error) {
	view := l.view.get()
	if why := election.AbortedPromotion(view, c.Answer); why != "" { // no election would choose it
		return "", fmt.Errorf("%w: %s", ErrClaimRefused, why)
	}
	if election.IsGivenUp(view, c.Answer) {
		return "", fmt.Errorf("%w: the last election has given up the database of %s", ErrClaimRefused, c.Node)
	}
	if view.Options(c.Node).Bool("no_failover") {
		return "", fmt.Errorf("%w: %s has no_failover set", ErrClaimRefused, c.Node)
	}
	if c.LastWrite != nil {
		last := c.LastWrite.Later(time.Since(c.at))
		c.LastWrite = &last
	}
	wins, reason := election.MinorityWins(cluster.HealMode(view.Options("").Get("heal")), own, c.Answer)
	if !wins {
		return "", fmt.Errorf("%w: %s", ErrClaimRefused, reason)
	}
	return reason, nil
}
