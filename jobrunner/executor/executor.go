// Package executor runs the attempts of one user's jobs, in a process of that user. It trusts no
// caller: it takes every command from root's understudy.yaml. It kills an attempt when its lease
// ends, whatever the other daemons do.
package executor

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/deadman"
)

const (
	// A result waits for the active node. Once it is fetched, it stays for one more failover.
	keepResult, keepFetched = 24 * time.Hour, 2 * time.Minute
	// A Follow looks for news every followEvery, and returns without any after followFor.
	followEvery, followFor = 200 * time.Millisecond, 2 * time.Second
)

// Executor holds the attempts.
type Executor struct {
	declared func(name string) (config.Job, error)
	dir      string // for progress directories
	cgroup   string // the parent of the attempts' cgroups; may be empty

	mu       sync.Mutex
	attempts map[jobs.Token]*attempt
	running  map[string]int // by name
	used     time.Time
	closed   bool
}

// New returns an Executor. declared returns the job with a name, if this process may run it.
func New(declared func(name string) (config.Job, error), dir, cgroup string) *Executor {
	return &Executor{declared: declared, dir: dir, cgroup: cgroup, running: map[string]int{}, attempts: map[jobs.Token]*attempt{}, used: time.Now()}
}

// Attempt carries out an order.
func (e *Executor) Attempt(ctx context.Context, o jobs.Order) (r jobs.Reply, err error) {
	until, err := deadman.FromBootTime(o.Until)
	if err != nil {
		return r, err
	}
	a := e.find(o, until)
	a.extend(until)
	if o.Stop.Outcome != "" {
		a.stop(o.Stop, stopTimeout)
	}
	if o.Follow != nil {
		r = a.follow(ctx, *o.Follow)
	}
	if r.Result.Outcome != "" {
		a.forget.Reset(keepFetched)
	}
	r.Clock, err = deadman.ToBootTime(time.Now())
	return r, err
}

// find returns the attempt of an order, and starts it if the order says so. Otherwise an unknown
// attempt counts as ended, so that a Start which is still on its way does nothing.
func (e *Executor) find(o jobs.Order, until time.Time) *attempt {
	e.mu.Lock()
	defer e.mu.Unlock()
	if a := e.attempts[o.Token]; a != nil {
		return a
	}
	a := &attempt{done: make(chan struct{})}
	a.forget = time.AfterFunc(math.MaxInt64, func() { e.forget(o.Token) })
	e.attempts[o.Token] = a
	run := func() jobs.Result { return a.run(e, o) }
	switch {
	case o.Start == nil:
		run = func() jobs.Result { return jobs.Unknown }
	case e.closed || time.Until(until) < jobs.Grace(cluster.Manager): // the first renewal could come too late
		run = func() jobs.Result {
			return jobs.Result{Outcome: jobs.NotStarted, Detail: "its executor is stopping, or the order came too late"}
		}
	default:
		a.extend(until)
	}
	go func() {
		a.result = run()
		a.forget.Reset(keepResult)
		close(a.done)
	}()
	return a
}

func (e *Executor) forget(t jobs.Token) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.attempts, t)
	e.used = time.Now()
}

// count changes the number of a job's attempts that run here, and returns it.
func (e *Executor) count(name string, change int) int {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.running[name] += change
	return e.running[name]
}

// CloseIfIdle closes the Executor if it has had no attempt for a while, and reports whether it has.
func (e *Executor) CloseIfIdle(idle time.Duration) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.closed = e.closed || len(e.attempts) == 0 && time.Since(e.used) > idle
	return e.closed
}

// Close interrupts all attempts, and waits for their end.
func (e *Executor) Close() {
	e.mu.Lock()
	e.closed = true
	all := slices.Collect(maps.Values(e.attempts))
	e.mu.Unlock()
	for _, a := range all {
		a.stop(jobs.Result{Outcome: jobs.Interrupted, Detail: "its node is stopping"}, stopTimeout)
	}
	for _, a := range all {
		<-a.done
	}
}
