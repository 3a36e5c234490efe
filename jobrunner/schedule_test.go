package jobrunner

import (
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
)

// With sync_mode=strict, a commit waits for as long as the standby is away. A job in that commit
// would run however late it is by then.
func TestScheduleThatSkipsWaitsForCommits(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.15.174", "true", false), t.Context()
	job := &n.host.Config.Jobs[0]
	job.Schedule, job.Missed = "@every 1h", "skip"
	set := func(setting string) {
		execute(t, n.db, "alter system set "+setting)
		execute(t, n.db, "select pg_reload_conf()")
	}
	d := n.newTerm(ctx, t)
	must(t, d.queue.Advance(ctx, job.Name, time.Now().Add(-time.Hour), false))
	pool, err := pgxpool.NewWithConfig(ctx, n.poolConfig(t))
	must(t, err)
	defer pool.Close()
	waitForBlocked := func(commits int) (isAdded bool) {
		must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
			var blocked int
			err := pool.QueryRow(ctx, `select (select count(*) from pg_stat_activity where wait_event = 'SyncRep'), is_called
				from river_job_id_seq`).Scan(&blocked, &isAdded)
			return blocked >= commits || isAdded, err
		}))
		return isAdded
	}

	// A reload takes effect a little later. Once one commit waits, all do.
	set("synchronous_standby_names = 'away'")
	go wait.Until(ctx, 20*time.Millisecond, func() (bool, error) { return false, d.queue.WaitForCommit(ctx) })
	waitForBlocked(1)

	go d.schedule(ctx, *job)
	if waitForBlocked(2) {
		t.Error("the job was added while commits wait")
	}
	set("synchronous_standby_names = ''")
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		all, err := d.queue.History(ctx, jobs.Filter{})
		return len(all) > 0, err
	}))
}
