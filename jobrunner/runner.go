// Package jobrunner is the daemon job-runner. On the active node it takes jobs from the queue, and
// has their attempts run on nodes. On every node it passes those orders to the executors.
//
// See docs/decisions/0020-jobs.md.
package jobrunner

import (
	"cmp"
	"context"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
)

const (
	// The elected node asks handler-runner for its lease, more often until it has one.
	askEvery, askWhileElected = 200 * time.Millisecond, 50 * time.Millisecond
	reportEvery               = 2 * time.Second
	retryEvery                = 250 * time.Millisecond
	callTimeout               = 5 * time.Second
	// openTimeout is how long the active node may be without a queue before it reports that.
	openTimeout = 15 * time.Second
)

// Journal records an event.
type Journal func(kind string, epoch cluster.Epoch, message string, data any)

// Runner is the state of the daemon.
type Runner struct {
	host    *node.Host
	self    cluster.Node
	peers   *api.Client
	journal Journal
	local   *executors
	stat    func(string) (os.FileInfo, error)

	view       atomic.Pointer[cluster.View]
	elected    chan struct{} // wakes the loop that asks for the lease
	dispatcher atomic.Pointer[dispatcher]
	problem    atomic.Pointer[string] // why the active node has no dispatcher
	lacks      atomic.Pointer[string] // set by watchMissing

	closedSince time.Time // zero unless this node is active without a dispatcher; only report uses it
}

// New returns the Runner of a host.
func New(host *node.Host, journal Journal) (*Runner, error) {
	peers, err := host.Peers()
	r := &Runner{host: host, self: host.Record.Node, peers: peers, journal: journal,
		local: newExecutors(host), stat: os.Stat, elected: make(chan struct{}, 1)}
	r.view.Store(&cluster.View{})
	r.problem.Store(new(""))
	return r, err
}

// See takes the latest state of the cluster.
func (r *Runner) See(v cluster.View) {
	r.view.Store(&v)
	wait.Wake(r.elected)
}

// Run dispatches jobs whenever this node is active, and reports, until ctx ends.
func (r *Runner) Run(ctx context.Context) error {
	if len(r.host.Config.Jobs) == 0 {
		return statefile.Write(r.host.Layout.Jobs(), cluster.JobsReport{})
	}
	go r.watchMissing(ctx) // nothing waits for it, because a mount may hang
	var all sync.WaitGroup
	defer all.Wait()
	all.Go(func() {
		for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; pause = reportEvery {
			if err := statefile.Write(r.host.Layout.Jobs(), r.report(ctx)); err != nil {
				r.host.Log.Warn("report not written", "error", err)
			}
		}
	})
	for pause := time.Duration(0); wait.SleepOrWake(ctx, pause, r.elected) == nil; {
		pause = time.Minute
		if r.view.Load().Elected.Node != r.self.Name {
			continue
		}
		pause = askWhileElected
		if term, until := r.askLease(ctx); term.Epoch != 0 {
			r.serveTerm(ctx, term, until)
		}
	}
	return nil
}

// askLease returns this node's term and the end of its lease. The term is empty if that is unknown.
func (r *Runner) askLease(ctx context.Context) (cluster.Lease, time.Time) {
	asked := time.Now()
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	term, _ := r.peers.Lease(ctx, r.view.Load().WithCurrentKey(r.self)) // handler-runner may be restarting
	return term, asked.Add(term.Left)
}

// serveTerm dispatches jobs until the lease of a term has ended.
func (r *Runner) serveTerm(ctx context.Context, term cluster.Lease, until time.Time) {
	ctx, cancel := context.WithCancel(ctx)
	l := &lease{epoch: term.Epoch, former: time.Now().Add(term.Longest)}
	l.until.Store(&until)
	var dispatching sync.WaitGroup
	defer dispatching.Wait()
	defer cancel()
	dispatching.Go(func() {
		defer r.problem.Store(new(""))
		for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; pause = retryEvery {
			err := r.dispatch(ctx, l)
			if err != nil && ctx.Err() == nil && err.Error() != *r.problem.Load() {
				r.problem.Store(new(err.Error()))
				r.host.Log.Warn("jobs do not run", "error", err)
			}
		}
	})
	for wait.Sleep(ctx, askEvery) == nil {
		switch now, until := r.askLease(ctx); {
		case now.Epoch == term.Epoch:
			l.until.Store(new(slices.MaxFunc([]time.Time{until, *l.until.Load()}, time.Time.Compare)))
		case now.Epoch != 0 || !l.isValid():
			return
		}
	}
}

// lease is the active node's lease during one term. The leases of all attempts derive from it.
type lease struct {
	epoch  cluster.Epoch
	until  atomic.Pointer[time.Time]
	former time.Time // by then, the lease of every earlier dispatcher has ended
}

func (l *lease) isValid() bool { return time.Now().Before(*l.until.Load()) }

// grant returns until when an attempt on a node may run.
func (l *lease) grant(n cluster.Node) time.Time { return l.until.Load().Add(jobs.Grace(n.Kind)) }

// formerGrant returns until when an earlier dispatcher may have let an attempt on a node run.
func (l *lease) formerGrant(n cluster.Node) time.Time { return l.former.Add(jobs.Grace(n.Kind)) }

func (r *Runner) report(ctx context.Context) cluster.JobsReport {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	report := cluster.JobsReport{Declared: r.host.Config.JobsChecksum(), Problem: *r.problem.Load()}
	d := r.dispatcher.Load()
	if r.isOverdue(d != nil) {
		report.Problem = cmp.Or(report.Problem, "job-runner has not opened the queue, so no job runs; "+
			"look for a lock on its tables, or restart understudy-job-runner")
	}
	if d != nil {
		var err error
		if report.Jobs, err = d.summaries(ctx); err != nil {
			report.Problem = err.Error()
		} else {
			report.Problem = d.stuck(report.Jobs)
		}
	}
	if lacks := r.lacks.Load(); lacks != nil {
		report.Problem = cmp.Or(report.Problem, *lacks)
	}
	report.At = time.Now()
	return report
}

// isOverdue reports whether this node has been active for openTimeout without an open queue. A node
// that is cut off runs no jobs, and has an outdated view.
func (r *Runner) isOverdue(isOpen bool) bool {
	if active, ok := r.view.Load().Active(); isOpen || !ok || active.Name != r.self.Name || r.host.Verdict().Verdict.IsCutOff() {
		r.closedSince = time.Time{}
		return false
	}
	r.closedSince = cmp.Or(r.closedSince, time.Now())
	return time.Since(r.closedSince) >= openTimeout
}
