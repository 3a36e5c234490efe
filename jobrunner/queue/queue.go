// Package queue keeps the jobs in the replicated database. River delivers each job at least once.
// The tables of schema.sql record what has become of it.
package queue

import (
	"bytes"
	"context"
	"crypto/sha256"
	_ "embed"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/logs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

//go:embed schema.sql
var schema string

const (
	maxSessions = 8
	keepEnded   = 7 * 24 * time.Hour
	keepFailed  = 30 * 24 * time.Hour
	never       = 100 * 365 * 24 * time.Hour
)

// Queue is the queue during one term of the active node. It never outlives the term, so River is
// never left on a server that has become read-only (riverqueue/river issue 1225).
type Queue struct {
	pool  *pgxpool.Pool
	river *river.Client[pgx.Tx]
	work  Work

	canceled sync.Map // the IDs that were canceled in this term

	mu      sync.Mutex
	working map[int64]chan struct{} // closed when the job's Work has returned
}

// Delivery is a job that River has handed out.
type Delivery struct {
	ID         int64
	Name       string
	Parameters map[string]string
	Canceled   func() bool
}

// Work works on a job until it has ended, or has to wait. The Queue calls it once at a time for
// each job.
type Work func(Delivery) jobs.Step

// Open brings the tables up to date. The Queue closes when ctx ends.
func Open(ctx context.Context, conf *pgxpool.Config, declared config.Jobs, work Work, log *slog.Logger) (*Queue, error) {
	conf.MaxConns = maxSessions
	conf.BeforeConnect = func(context.Context, *pgx.ConnConfig) error { return ctx.Err() }
	// The pool closes a moment after ctx ends. River must not use that moment to put a running job
	// behind the waiting ones.
	conf.PrepareConn = func(context.Context, *pgx.Conn) (bool, error) { return true, ctx.Err() }
	pool, err := pgxpool.NewWithConfig(ctx, conf)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, pool.Close)
	q := &Queue{pool: pool, work: work, working: map[int64]chan struct{}{}}
	database, workers, queues := driver{riverpgxv5.New(pool)}, river.NewWorkers(), map[string]river.QueueConfig{}
	river.AddWorker(workers, river.WorkFunc(q.deliver))
	for _, j := range declared {
		queues[j.Name] = river.QueueConfig{MaxWorkers: j.Concurrency}
	}
	log = logs.Throttle(log, 10) // any role can send notifications, and River logs those that it drops
	log = slog.New(warnings{log.Handler(), ctx.Done()})
	q.river, err = river.NewClient[pgx.Tx](database, &river.Config{
		Schema: pgrepl.JobsSchema, Queues: queues, Workers: workers, Logger: log, FetchCooldown: river.FetchCooldownMin,
		JobTimeout: -1, RescueStuckJobsAfter: never, ReindexerSchedule: river.NeverSchedule(),
		CompletedJobRetentionPeriod: keepEnded, CancelledJobRetentionPeriod: keepEnded, DiscardedJobRetentionPeriod: keepFailed,
	})
	if err != nil {
		return nil, err
	}
	migrator, err := rivermigrate.New[pgx.Tx](database, &rivermigrate.Config{Schema: pgrepl.JobsSchema, Logger: log})
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, fmt.Errorf("create River's tables: %w", err)
	}
	return q, q.declare(ctx, declared)
}

// install runs the schema only when it has changed, because even "if not exists" waits for open
// transactions. The application's calls queue behind that wait, so it is short.
func (q *Queue) install(ctx context.Context) error {
	version, installed := fmt.Sprintf("%.8x", sha256.Sum256([]byte(schema))), ""
	err := q.pool.QueryRow(ctx, `select coalesce(obj_description(current_schema::regnamespace, 'pg_namespace'), '')`).Scan(&installed)
	if err != nil || installed == version {
		return err
	}
	_, err = q.pool.Exec(ctx, "set local lock_timeout = '1s';"+schema+"comment on schema "+pgrepl.JobsSchema+" is '"+version+"'")
	const lockNotAvailable = "55P03"
	if refused, ok := errors.AsType[*pgconn.PgError](err); ok && refused.Code == lockNotAvailable {
		return errors.New("a long transaction, such as that of pg_dump, has locked them; jobs start when it has ended")
	}
	return err
}

// declare creates our tables, and copies the declarations into them.
func (q *Queue) declare(ctx context.Context, declared config.Jobs) error {
	if err := q.install(ctx); err != nil {
		return fmt.Errorf("create the tables for jobs: %w", err)
	}
	var batch pgx.Batch
	batch.Queue("select " + divergence.MarkSQL) // a batch is one transaction
	var names []string
	for _, j := range declared {
		all := slices.AppendSeq([]string{}, maps.Keys(j.Parameters))
		required := slices.DeleteFunc(slices.Clone(all), func(name string) bool { return j.Parameters[name].Default != nil })
		batch.Queue(`insert into declarations as d values ($1, coalesce($2::text[], '{}'), $3, $4, $5, now())
			on conflict (name) do update set roles = excluded.roles, parameters = $3, required = $4, schedule = $5,
				handled_at = case when d.schedule = $5 then d.handled_at else now() end`,
			j.Name, j.SQLRoles, all, required, j.TimeZone+" "+j.Schedule)
		names = append(names, j.Name)
	}
	// A restore takes the sequence back, but not the clock.
	batch.Queue(`select setval('tokens', greatest(last_value, (extract(epoch from now()) * 1e6)::bigint)) from tokens`)
	batch.Queue(`delete from declarations where name <> all ($1)`, names)
	return q.pool.SendBatch(ctx, &batch).Close()
}

// Start begins to deliver jobs, first those that have an open attempt. If another job got their
// worker, nobody would renew the attempt's lease, and both jobs would run until that lease ends.
func (q *Queue) Start(ctx context.Context) error {
	if err := q.Requeue(ctx, 0); err != nil {
		return err
	}
	if _, err := q.pool.Exec(ctx, `update river_job set priority = 2 where state in ('available', 'scheduled') and priority = 1
		and not exists (select from attempts where job_id = id and outcome is null)`); err != nil {
		return err
	}
	return q.river.Start(ctx)
}

// future is an SQL expression. A later date of a past event comes from a clock that was ahead.
const future = `now() + interval '1 minute'`

// redateSQL moves such dates of waiting jobs to now. Each job would otherwise wait until its date,
// and keep its schedule from adding another. A retry then waits for its delay again.
const redateSQL = `with retries as (update attempts set ended_at = now()
		where ended_at > ` + future + ` and job_id in (select id from river_job where state = 'scheduled') returning job_id)
	update river_job set state = 'available', scheduled_at = now() where state in ('available', 'scheduled')
		and (state = 'available' and scheduled_at > ` + future + ` or id in (select job_id from retries))`

// Requeue delivers the jobs again that River handed out at least age ago, and that nobody works on.
// That happens when the reply to a commit is lost. It also delivers the jobs that a wrong clock has
// put off.
func (q *Queue) Requeue(ctx context.Context, age time.Duration) error {
	if _, err := q.pool.Exec(ctx, redateSQL); err != nil {
		return err
	}
	q.mu.Lock()
	working := slices.AppendSeq([]int64{}, maps.Keys(q.working))
	q.mu.Unlock()
	_, err := q.pool.Exec(ctx, `update river_job set state = 'available', priority = 1, attempt = 0, scheduled_at = least(scheduled_at, now())
		where state = 'running' and id <> all ($1) and ($2 = interval '0' or attempted_at < now() - $2)`, working, age)
	return err
}

// parameters are the arguments of a job in River.
type parameters map[string]string

func (parameters) Kind() string { return "command" }

func (q *Queue) deliver(_ context.Context, job *river.Job[parameters]) error {
	defer q.lock(job.ID)()
	canceledBefore := bytes.Contains(job.Metadata, []byte(`"cancel_attempted_at"`))
	step := q.work(Delivery{job.ID, job.Queue, job.Args, func() bool {
		_, canceled := q.canceled.Load(job.ID)
		return canceled || canceledBefore
	}})
	switch step.State {
	case jobs.Succeeded:
		return nil
	case jobs.Canceled:
		return river.JobCancel(errors.New("canceled"))
	case jobs.Failed:
		return errors.New("failed")
	}
	return river.JobSnooze(max(0, time.Until(step.After)))
}

// lock waits until no other delivery of a job is at work.
func (q *Queue) lock(id int64) (unlock func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for other := q.working[id]; other != nil; other = q.working[id] {
		q.mu.Unlock()
		<-other
		q.mu.Lock()
	}
	done := make(chan struct{})
	q.working[id] = done
	return func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		delete(q.working, id)
		close(done)
	}
}

// warnings passes on River's warnings and errors, until the Queue closes.
type warnings struct {
	slog.Handler
	closed <-chan struct{}
}

func (w warnings) Enabled(_ context.Context, level slog.Level) bool {
	select {
	case <-w.closed:
		return false
	default:
		return level >= slog.LevelWarn
	}
}
