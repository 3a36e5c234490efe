package queue

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// attemptsOf is an SQL expression for the attempts of the job j, as JSON.
const attemptsOf = `(select coalesce(json_agg(json_build_object('fencing_token', token, 'node', node, 'started', started_at,
	'ended', a.ended_at, 'outcome', outcome, 'detail', detail) order by token), '[]') from attempts a where job_id = j.id)`

// Record is what the database has of a job that was delivered.
type Record struct {
	Attempts []jobs.Attempt
	Progress jobs.Progress
	Offset   int64 // the end of the last attempt's output

	BeganOn  wal.Timeline // of the last attempt
	Timeline wal.Timeline // of the database now
}

// Record reads a job's record.
func (q *Queue) Record(ctx context.Context, id int64) (r Record, err error) {
	err = q.pool.QueryRow(ctx, `select `+attemptsOf+`, coalesce((select files from progress where job_id = j.id), '{}'),
		(select coalesce(max(start + length(data)), 0) from outputs where token = (select max(token) from attempts where job_id = j.id)),
		coalesce((select timeline from attempts where job_id = j.id order by token desc limit 1), 0), current_timeline()
		from (select $1::bigint as id) j`, id).Scan(&r.Attempts, &r.Progress, &r.Offset, &r.BeganOn, &r.Timeline)
	return r, err
}

// Begin records a new attempt. With synchronous commits, the next active node will know it.
func (q *Queue) Begin(ctx context.Context, id int64, node string) (t jobs.Token, err error) {
	err = q.pool.QueryRow(ctx, `insert into attempts (token, job_id, node) values (nextval('tokens'), $1, $2) returning token`, id, node).Scan(&t)
	return t, err
}

// Save records what a node has said about an attempt, in one transaction. It is idempotent.
func (q *Queue) Save(ctx context.Context, id int64, t jobs.Token, r jobs.Reply) error {
	var batch pgx.Batch
	if len(r.Output.Data) > 0 {
		batch.Queue(`insert into outputs values ($1, $2, $3) on conflict do nothing`, t, r.Output.Offset, r.Output.Data)
	}
	if cut := r.Output.End() - jobs.MaxOutput; cut > 0 {
		batch.Queue(`delete from outputs where token = $1 and start + length(data) <= $2`, t, cut)
	}
	switch {
	case r.Result.Outcome == jobs.Success:
		batch.Queue(`delete from progress where job_id = $1`, id)
	case r.Progress != nil:
		batch.Queue(`insert into progress values ($1, $2) on conflict (job_id) do update set files = $2`, id, r.Progress)
	}
	switch r.Result.Outcome {
	case "":
	case jobs.NotStarted:
		batch.Queue(`delete from attempts where token = $1`, t)
	default:
		batch.Queue(`update attempts set ended_at = now(), outcome = $2, detail = $3 where token = $1`, t, r.Result.Outcome, r.Result.Detail)
	}
	if batch.Len() == 0 {
		return nil
	}
	return q.pool.SendBatch(ctx, &batch).Close()
}

// HandledAt returns the time up to which a job's schedule is done.
func (q *Queue) HandledAt(ctx context.Context, name string) (at time.Time, err error) {
	err = q.pool.QueryRow(ctx, `select handled_at from declarations where name = $1`, name).Scan(&at)
	return at, err
}

// WaitForCommit returns when a commit has got through. That commit is no write for a heal.
func (q *Queue) WaitForCommit(ctx context.Context) error {
	_, err := q.pool.Exec(ctx, "select "+divergence.MarkSQL)
	return err
}

// Advance marks a schedule as done up to a time. In the same transaction it enqueues the job, if
// run is true and no such job is waiting already. Without a new job, it is no write for a heal.
func (q *Queue) Advance(ctx context.Context, name string, to time.Time, run bool) error {
	_, err := q.pool.Exec(ctx, `with advanced as (update declarations set handled_at = $2 where name = $1 and handled_at <> $2 returning name)
		select case when $3 and not exists (select from river_job j
			where queue = $1 and state in ('available', 'running', 'scheduled') and args = '{}'
				and not exists (select from attempts where job_id = j.id and coalesce(outcome, 'success') = 'success'))
			then enqueue(name)::text else `+divergence.MarkSQL+`::text end from advanced`,
		name, to, run)
	return err
}
