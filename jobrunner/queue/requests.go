package queue

import (
	"cmp"
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
)

// Enqueue adds a job, and returns its ID. The job is then as safe as any commit.
func (q *Queue) Enqueue(ctx context.Context, r jobs.Request) (id int64, err error) {
	err = q.pool.QueryRow(ctx, `select enqueue($1, $2, $3)`, r.Name, r.Parameters, r.Key).Scan(&id)
	return id, err
}

// Cancel ends a waiting job, and asks a running one to stop.
func (q *Queue) Cancel(ctx context.Context, id int64) error {
	var unattended bool // River would call it canceled, and nobody would stop its process
	err := q.pool.QueryRow(ctx, `select state = 'available' and queue in (select name from declarations)
		and exists (select from attempts where job_id = id and outcome is null) from river_job where id = $1`, id).Scan(&unattended)
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		return jobs.ErrNoJob
	case err != nil || unattended:
		return cmp.Or(err, errors.New("this node has not taken over the job yet"))
	}
	if _, err := q.river.JobCancel(ctx, id); err != nil {
		return err
	}
	q.canceled.Store(id, true)
	return nil
}

// History returns jobs, the newest first.
func (q *Queue) History(ctx context.Context, f jobs.Filter) ([]jobs.Job, error) {
	// Without a prepared statement, the planner sees which conditions are empty.
	rows, _ := q.pool.Query(ctx, `select id, name, parameters, state, created_at, ended_at, `+attemptsOf+` from jobs j
		where ($1::bigint = 0 or id = $1) and ($2 = '' or name = $2) and ($3 = '' or state = $3) order by id desc limit $4`,
		pgx.QueryExecModeExec, f.ID, f.Name, string(f.State), min(max(f.Limit, 1), 20_000))
	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (j jobs.Job, err error) {
		err = row.Scan(&j.ID, &j.Name, &j.Parameters, &j.State, &j.Created, (*zeronull.Timestamptz)(&j.Ended), &j.Attempts)
		return j, err
	})
}

// Job returns one job.
func (q *Queue) Job(ctx context.Context, id int64) (jobs.Job, error) {
	found, err := q.History(ctx, jobs.Filter{ID: id})
	if err != nil || len(found) == 0 || found[0].ID != id {
		return jobs.Job{}, cmp.Or(err, jobs.ErrNoJob)
	}
	return found[0], nil
}

// Log returns the next chunks of a job's output.
func (q *Queue) Log(ctx context.Context, c jobs.Cursor) (l jobs.Log, err error) {
	if l.Job, err = q.Job(ctx, c.ID); err != nil { // first, so that no output follows its end
		return l, err
	}
	rows, _ := q.pool.Query(ctx, `select token, start, data from outputs join attempts using (token)
		where job_id = $1 and (token, start) >= ($2, $3) order by token, start limit 50`, c.ID, c.Token, c.Offset)
	l.Chunks, err = pgx.CollectRows(rows, pgx.RowToStructByPos[jobs.Chunk])
	return l, err
}

// Summaries counts the jobs of each name that is declared, or that has jobs which have not ended.
// It ignores results that are dated in the future, because they would hide the later ones.
func (q *Queue) Summaries(ctx context.Context) ([]cluster.JobSummary, error) {
	rows, _ := q.pool.Query(ctx, `with
		unfinished as (select queue as name, count(*) as total,
				count(*) filter (where state = 'running' and exists (select from attempts where job_id = id and outcome is null)) as running
			from river_job where state in ('available', 'running', 'scheduled', 'retryable') group by 1),
		failures as (select queue as name, count(*) as failed, max(finalized_at) as failed_at
			from river_job where state = 'discarded' and finalized_at between now() - interval '24 hours' and `+future+` group by 1)
		select name, coalesce(running, 0), coalesce(total - running, 0), coalesce(failed, 0), failed_at,
			(select max(finalized_at) from river_job where state = 'completed' and queue = name and finalized_at <= `+future+`)
		from declarations full join unfinished using (name) left join failures using (name) order by name`)
	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (s cluster.JobSummary, err error) {
		err = row.Scan(&s.Name, &s.Running, &s.Waiting, &s.Failed, (*zeronull.Timestamptz)(&s.LastFailure), (*zeronull.Timestamptz)(&s.LastSuccess))
		return s, err
	})
}
