package jobrunner

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/jobrunner/queue"
)

// endingTerm is a term that has ended before the goroutines that wait for it have run.
type endingTerm struct {
	context.Context
	hasEnded atomic.Bool
}

func (c *endingTerm) Err() error {
	if c.hasEnded.Load() {
		return context.Canceled
	}
	return nil
}

// The job may still run on a runner. If the next term took another job first, both would run, and
// nobody would renew the lease of the first.
func TestJobKeepsItsPlaceWhenATermEnds(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.222", "true", false)
	n.host.Config.Jobs[0].Concurrency = 1
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	term, delivered := &endingTerm{Context: ctx}, make(chan int64, 1)
	q, err := queue.Open(term, n.poolConfig(t), n.host.Config.Jobs, func(job queue.Delivery) jobs.Step {
		if term.hasEnded.Swap(true) {
			<-term.Done()
		} else {
			delivered <- job.ID
		}
		return jobs.Step{State: jobs.Waiting}
	}, n.host.Log)
	must(t, err)
	execute(t, n.db, "set session authorization understudy_jobs; select understudy_jobs.enqueue('import') from generate_series(1, 2)")
	must(t, q.Start(ctx))
	first := <-delivered
	time.Sleep(time.Second) // River saves its results a few times a second
	cancel()

	if got := n.firstDelivery(t); got != first {
		t.Errorf("the next term begins with job %d, although job %d is under way", got, first)
	}
}

// An earlier term has put the older job first, and River has released its retry late. By then the
// other job had begun.
func TestRetryDoesNotOvertakeAnAttempt(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.249", "echo begun; exec sleep 600", false)
	n.host.Config.Jobs[0].Concurrency = 1
	running := n.beginJob(t)
	execute(t, n.db, `set session authorization understudy_jobs; set search_path = understudy_jobs;
		update river_job set state = 'running'; select enqueue('import');
		update river_job set priority = 1, scheduled_at = now() - interval '1 hour' where state = 'available'`)
	if got := n.firstDelivery(t); got != running {
		t.Errorf("the next term begins with job %d, although job %d is under way", got, running)
	}
}

// firstDelivery begins a term, and returns the first job that River delivers.
func (n activeNode) firstDelivery(t *testing.T) int64 {
	next := make(chan int64, 2)
	q, err := queue.Open(t.Context(), n.poolConfig(t), n.host.Config.Jobs, func(job queue.Delivery) jobs.Step {
		next <- job.ID
		return jobs.Step{State: jobs.Succeeded}
	}, n.host.Log)
	must(t, err)
	must(t, q.Start(t.Context()))
	return <-next
}
