package jobrunner

import (
	"context"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/jobrunner/queue"
)

// The clock was a day ahead, and is right again. Job 1 was enqueued then, and job 2 failed then.
// Job 3 has failed since, and must still wait for its retry.
func TestJobsOfAClockThatWasAheadRun(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.171", "true", false)
	job := &n.host.Config.Jobs[0]
	job.Directory, job.Retries, job.RetryDelay = "/", 1, time.Millisecond
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	d := n.newTerm(ctx, t)
	execute(t, n.db, `set search_path = understudy_jobs;
		insert into river_job (kind, queue, args, max_attempts, state, scheduled_at) values
			('command', 'import', '{}', 1, 'available', now() + '1 day'),
			('command', 'import', '{}', 1, 'scheduled', now() + '1 day'),
			('command', 'import', '{}', 1, 'scheduled', now() + '1 hour');
		insert into attempts (token, job_id, node, ended_at, outcome) values
			(1, 2, 'a', now() + '1 day', 'failure'), (2, 3, 'a', now(), 'failure')`)
	q, err := queue.Open(ctx, n.poolConfig(t), n.host.Config.Jobs, func(j queue.Delivery) jobs.Step { return d.work(ctx, j) }, n.host.Log)
	must(t, err)
	must(t, q.Start(ctx))
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		done, err := q.History(ctx, jobs.Filter{State: jobs.Succeeded, Limit: 3})
		return len(done) >= 2, err
	}))
	third, err := q.Job(ctx, 3)
	if err != nil || len(third.Attempts) != 1 {
		t.Errorf("job 3 has not waited: %+v, %v", third, err)
	}
}

func TestResultsOfAClockThatWasAheadDecideNoAlarm(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.172", "true", false)
	q := n.newTerm(t.Context(), t).queue
	for _, c := range []struct {
		future, last string
		isFailing    bool
	}{{"completed", "discarded", true}, {"discarded", "completed", false}} {
		execute(t, n.db, `set search_path = understudy_jobs; delete from river_job;
			insert into river_job (kind, queue, args, max_attempts, state, finalized_at) values
				('command', 'import', '{}', 1, '`+c.future+`', now() + '1 day'),
				('command', 'import', '{}', 1, '`+c.last+`', now() - interval '5 minutes')`)
		all, err := q.Summaries(t.Context())
		must(t, err)
		if all[0].IsFailing(time.Now()) != c.isFailing {
			t.Errorf("%+v: got %+v", c, all[0])
		}
	}
}
