package jobrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/jobrunner/queue"
)

const (
	renewEvery   = 200 * time.Millisecond
	renewTimeout = 700 * time.Millisecond
	// killTime is how long a node may need to kill an attempt whose lease has ended.
	killTime = 100 * time.Millisecond
	// giveUpAfter ends the lease of a node that ignores a timeout or a cancellation.
	giveUpAfter = 30 * time.Second
)

var errSilent = errors.New("the lease of the attempt has ended")

// follower keeps one attempt alive, and copies its output, progress and result to the database.
type follower struct {
	*dispatcher
	job        queue.Delivery
	token      jobs.Token
	node       cluster.Node
	have       jobs.Follow
	resumable  bool // set if the attempt was adopted
	failedOver bool // a database was promoted since the attempt began, perhaps on the same node
	isUndone   bool // the attempt began before a restore

	clock   reading   // zero until the node has answered
	granted time.Time // the node kills the attempt by then
	giveUp  time.Time // it gets no renewal after that

	isSaving atomic.Bool // run waits for the database, and cannot fetch a result
}

// reading is a time of another node's clock. It was taken before received.
type reading struct {
	clock    time.Duration
	received time.Time
}

// translate returns a time of that clock which is not later than t. So an order that is delayed on
// its way extends no lease.
func (r reading) translate(t time.Time) time.Duration { return r.clock + t.Sub(r.received) }

// run returns when the database has the attempt's result, or the term has ended.
func (f *follower) run(ctx context.Context) error {
	alive, end := context.WithCancelCause(ctx)
	var renewing sync.WaitGroup
	defer renewing.Wait()
	defer end(nil)
	renewing.Go(func() { end(f.keepAlive(alive)) }) // apart, because a commit may wait for a standby
	for {
		reply, err := f.send(alive, jobs.Order{Follow: new(f.have)})
		if err == nil {
			err = clean(&reply, f.have)
		}
		if err != nil {
			if wait.Sleep(alive, renewEvery) == nil {
				continue
			}
			if !errors.Is(context.Cause(alive), errSilent) {
				return err
			}
			reply = jobs.Reply{Result: jobs.Result{Outcome: jobs.Interrupted, Detail: f.node.Name + " does not answer"}}
		}
		if reply.Result == jobs.Unknown { // it may be with another executor, if the job's user has changed
			end(nil)
			renewing.Wait()
			_ = wait.Sleep(ctx, time.Until(f.granted.Add(killTime)))
		}
		lostDatabase := f.isFormerActive() || f.failedOver && f.node.Name == f.self.Name
		reply.Result.Outcome = jobs.Classify(reply.Result.Outcome, f.resumable, lostDatabase)
		err = f.save(ctx, reply)
		if reply.Result.Outcome == jobs.NotStarted {
			// The former version gives no reason.
			return f.noteNotStarted(fmt.Errorf("%s has not started one: %s", f.node.Name, cmp.Or(reply.Result.Detail, "no reason given")))
		}
		f.whyStuck.Delete(f.job.ID)
		if err != nil || reply.Result.Outcome != "" || ctx.Err() != nil {
			return err
		}
		f.have.Offset = max(f.have.Offset, reply.Output.End())
		if reply.Progress != nil {
			f.have.Progress = reply.Progress.Checksum()
		}
	}
}

// noteNotStarted keeps for the report why the attempt has not started, and returns that reason.
func (f *follower) noteNotStarted(why error) error {
	f.nodes.avoid(f.node.Name, f.job.Name)
	f.whyStuck.Store(f.job.ID, waitReason(f.job.Name, why))
	return why
}

// save stores a reply. It tries until ctx ends, and keeps each error for the report.
func (f *follower) save(ctx context.Context, r jobs.Reply) error {
	if f.isUndone {
		r = jobs.AfterRestore(r)
	}
	f.isSaving.Store(true)
	defer f.isSaving.Store(false)
	return wait.Retry(ctx, renewEvery, func() error {
		err := f.queue.Save(ctx, f.job.ID, f.token, r)
		if err != nil {
			why := fmt.Errorf("the state of job %d cannot be saved: %w", f.job.ID, err)
			f.whyStuck.Store(f.job.ID, waitReason(f.job.Name, why))
		}
		return err
	})
}

// keepAlive renews the attempt's lease. It returns errSilent when the node has not answered, and
// has certainly killed the attempt.
func (f *follower) keepAlive(ctx context.Context) error {
	if f.isRenewable() {
		f.extend() // this term may have granted more than an earlier one
	}
	pause := renewEvery
	if f.clock.received.IsZero() { // an adopted attempt has little time left
		pause = 0
	}
	for began := time.Now(); wait.Sleep(ctx, pause) == nil; began = time.Now() {
		order := f.renewal()
		try, cancel := context.WithTimeout(ctx, renewTimeout)
		reply, err := f.send(try, order)
		cancel()
		if f.isSaving.Load() { // this time does not count, because the node may hold a result
			f.giveUp = f.giveUp.Add(time.Since(began))
		}
		left := time.Until(f.granted.Add(killTime))
		switch {
		case err == nil && time.Now().Before(f.giveUp):
			f.clock, pause = reading{reply.Clock, time.Now()}, renewEvery
			if order.Until == 0 && f.isRenewable() { // that order has only read the clock
				pause = 0
			}
		case left <= 0:
			return errSilent
		default:
			f.clock, pause = reading{}, min(renewEvery, left) // grant no more until the node answers
		}
	}
	return ctx.Err()
}

func (f *follower) isFormerActive() bool {
	return f.node.Name != f.self.Name && f.node.Kind != cluster.Runner
}

// isRenewable reports whether this term may extend the attempt's lease.
func (f *follower) isRenewable() bool { return !f.isUndone && !f.isFormerActive() }

// renewal returns the next order: it extends the lease, or stops the attempt, or both.
func (f *follower) renewal() (o jobs.Order) {
	switch {
	case f.isUndone:
		return jobs.Order{Stop: jobs.Undone}
	case f.isFormerActive():
		return jobs.Order{Stop: jobs.Result{Outcome: jobs.Interrupted, Detail: f.node.Name + " is no longer active"}}
	case f.job.Canceled():
		o.Stop = jobs.Result{Outcome: jobs.Stopped}
		f.giveUp = time.Now().Add(min(time.Until(f.giveUp), giveUpAfter))
	case f.view.Load().Restore() != nil:
		o.Stop = jobs.Result{Outcome: jobs.Interrupted, Detail: "a restore has begun"}
	}
	if !f.clock.received.IsZero() {
		o.Until = f.clock.translate(f.extend())
	}
	return o
}

// extend notes the present grant, and returns it.
func (f *follower) extend() time.Time {
	grant := f.lease.grant(f.node)
	if grant.After(f.granted) {
		f.granted = grant
	}
	return grant
}

func (f *follower) send(ctx context.Context, o jobs.Order) (jobs.Reply, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	o.Name, o.Token = f.job.Name, f.token
	if f.node.Name == f.self.Name {
		return f.local.Attempt(ctx, o)
	}
	if _, removed := f.view.Load().Removed[f.node.Name]; removed {
		return jobs.Reply{}, api.Undelivered(errors.New(f.node.Name + " was removed"))
	}
	return f.peers.Attempt(ctx, f.node, o)
}

// clean makes a reply fit for the database. Neither a runner nor the job's user is trusted.
func clean(r *jobs.Reply, have jobs.Follow) error {
	r.Result.Outcome = jobs.Outcome(fmt.Sprintf("%.20s", cluster.OneLine(string(r.Result.Outcome))))
	r.Result.Detail = fmt.Sprintf("%.300s", cluster.OneLine(r.Result.Detail))
	if n := len(r.Output.Data); n > jobs.MaxOutput || n > 0 && (r.Output.Offset < have.Offset || r.Output.Offset > 1<<60) {
		return errors.New("the output is not what was asked for")
	}
	return r.Progress.Check()
}
