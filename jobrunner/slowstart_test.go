package jobrunner

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/jobrunner/executor"
	"github.com/understudy-ha/understudy/jobrunner/queue"
	"github.com/understudy-ha/understudy/node/deadman"
)

// slowExecutor gets its first order just before the lease in that order ends.
type slowExecutor struct {
	*executor.Executor
	isUp atomic.Bool
}

func (e *slowExecutor) Attempt(ctx context.Context, o jobs.Order) (r jobs.Reply, err error) {
	if !e.isUp.Swap(true) {
		if o.Until, err = deadman.ToBootTime(time.Now().Add(renewEvery / 2)); err != nil {
			return r, err
		}
	}
	return e.Executor.Attempt(ctx, o)
}

// An idle executor exits, so most scheduled jobs first wait for its start. On a busy host, that can
// take most of the lease.
func TestSlowExecutorInterruptsNoJob(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.147", "sleep 0.5", false)
	e := &slowExecutor{Executor: executor.New(n.host.Config.Jobs.Find, t.TempDir(), "")}
	defer e.Close()
	n.useExecutor(t, e)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	d := n.newTerm(ctx, t)
	id, err := d.queue.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)

	step := d.work(ctx, queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }})
	if job, err := d.queue.Job(ctx, id); err != nil || step.State != jobs.Succeeded || len(job.Attempts) != 1 {
		t.Errorf("the job has %s, with the attempts %+v (%v)", step.State, job.Attempts, err)
	}
}
