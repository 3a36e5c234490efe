package jobrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/jobrunner/executor"
	"github.com/understudy-ha/understudy/jobrunner/queue"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The first attempt comes further than the database knows. That counts after a failover, but a
// restore has undone its commits.
func TestAdoptionAfterARestore(t *testing.T) {
	const (
		resumes = `cd $JOB_PROGRESS_DIR; [ $JOB_ATTEMPT = 1 ] || { cat line; exit; }; printf 50000 >line; `
		// It needs a while to stop, and the second attempt fails if it has not.
		runsOn = `[ $JOB_ATTEMPT = 1 ] || [ ! -e %[1]s ] || exit 1; trap "sleep 1; rm %[1]s; exit" TERM; ` + resumes + `touch %[1]s; echo later; sleep 600 & wait`
	)
	for i, c := range []struct {
		name, script string
		resumable    bool
		timeline     wal.Timeline
		want         string
	}{
		{"failover", resumes + "echo later", true, 2, `succeeded [success] "later\n"`},
		{"its own database was promoted again", resumes + "echo lost; exit 2", true, 2, `succeeded [interrupted success] "lost\n50000"`},
		{"upgrade", resumes + "echo later", true, 1001, `succeeded [success] "later\n"`}, // no restore is known
		{"it has ended", resumes + "echo later", true, 1001, `succeeded [interrupted success] "1000"`},
		{"it still runs", fmt.Sprintf(runsOn, filepath.Join(t.TempDir(), "runs")), true, 1001, `succeeded [interrupted success] "1000"`},
		{"not resumable", "echo later", false, 1001, `failed [interrupted] ""`},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			n := newActiveNode(t, fmt.Sprint("127.71.15.", i+1), c.script, c.resumable)
			id := n.beginJob(t)
			if c.name == "upgrade" {
				execute(t, n.db, "drop function understudy_jobs.current_timeline cascade; alter table understudy_jobs.attempts drop timeline; "+
					"comment on schema understudy_jobs is 'older'")
			}
			n.continueOn(t, c.timeline)

			d := n.newTerm(t.Context(), t)
			d.lease.former = time.Now().Add(time.Minute) // as beginJob has granted
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			defer cancel()
			step := d.work(ctx, queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }})
			log, err := d.queue.Log(t.Context(), jobs.Cursor{ID: id})
			must(t, err)
			var outcomes []jobs.Outcome
			for _, a := range log.Job.Attempts {
				outcomes = append(outcomes, a.Outcome)
			}
			var output []byte
			for _, chunk := range log.Chunks {
				output = append(output, chunk.Data...)
			}
			if got := fmt.Sprintf("%s %s %q", step.State, outcomes, output); got != c.want {
				t.Errorf("got %s, want %s", got, c.want)
			}
		})
	}
}

// An upgrade changes the tables while pg_dump holds its lock. The application's calls would wait
// behind that change.
func TestUpgradeDoesNotWaitForADump(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.20", "true", false)
	n.newTerm(t.Context(), t)
	execute(t, n.db, "comment on schema understudy_jobs is 'older'")
	dump, err := pgx.Connect(t.Context(), n.db.DSN())
	must(t, err)
	_, err = dump.Exec(t.Context(), "begin; lock understudy_jobs.attempts in access share mode")
	must(t, err)

	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	_, err = queue.Open(ctx, n.poolConfig(t), n.host.Config.Jobs, nil, n.host.Log)
	if err == nil || !strings.Contains(err.Error(), "pg_dump") {
		t.Errorf("the queue opens with %v", err)
	}
	_, err = dump.Exec(t.Context(), "rollback") // Close does not wait until the lock is free
	must(t, err)
	must(t, dump.Close(t.Context()))
	n.newTerm(t.Context(), t)
}

// dataChanges counts the transactions of do that a heal takes for writes.
func (n activeNode) dataChanges(t *testing.T, do func()) (count int) {
	conn, err := pgx.Connect(t.Context(), n.db.DSN())
	must(t, err)
	defer conn.Close(t.Context())
	var from, to string
	must(t, conn.QueryRow(t.Context(), "select pg_current_wal_insert_lsn()::text").Scan(&from))
	do()
	// This commit flushes the WAL.
	must(t, conn.QueryRow(t.Context(), "select pg_logical_emit_message(true, 'end', '')::text").Scan(&to))
	dump := exec.Command(filepath.Join(pgtest.BinDir, "pg_waldump"), "--path", n.db.DataDir, "--start", from, "--end", to)
	scan := divergence.NewScan(0)
	dump.Env = []string{scan.TZ()}
	out, err := dump.Output()
	must(t, err)
	for line := range strings.SplitSeq(string(out), "\n") {
		must(t, scan.Line(line))
	}
	for _, c := range scan.Commits {
		if c.ChangesData() {
			count++
		}
	}
	return count
}

// An idle queue must not win a heal against a side that took writes. A new job is a write.
func TestHousekeepingIsNoWrite(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	n := newActiveNode(t, "127.71.15.21", "true", false)
	q := n.newTerm(ctx, t).queue
	pool, err := pgxpool.NewWithConfig(ctx, n.poolConfig(t))
	must(t, err)
	defer pool.Close()
	_, err = pool.Exec(ctx, `insert into river_queue (name, updated_at) values ('expired', '2000-01-01');
		insert into river_job (kind, queue, args, max_attempts, state, finalized_at) values ('command', 'import', '{}', 1, 'completed', '2000-01-01')`)
	must(t, err)
	advance := func(run bool) func() { return func() { must(t, q.Advance(ctx, "import", time.Now(), run)) } }
	for _, c := range []struct {
		name string
		do   func()
		want int
	}{
		{"a new term", func() { n.newTerm(ctx, t) }, 0},
		{"a skipped run", advance(false), 0},
		{"a scheduled run", advance(true), 1},
		{"a run that waits already", advance(true), 0},
		{"a canceled job", func() { must(t, q.Cancel(ctx, 2)) }, 1},
		{"River starts and cleans up", func() {
			term, cancel := context.WithTimeout(ctx, time.Minute)
			defer cancel()
			must(t, n.newTerm(term, t).queue.Start(term))
			must(t, wait.Until(term, 20*time.Millisecond, func() (done bool, err error) {
				err = pool.QueryRow(term, `select array(select name from river_queue) = '{import}'
					and not exists (select from river_job where state = 'completed')`).Scan(&done)
				return done, err
			}))
		}, 0},
	} {
		if got := n.dataChanges(t, c.do); got != c.want {
			t.Errorf("%s: %d transactions changed data, want %d", c.name, got, c.want)
		}
	}
}

// replacedExecutor runs an attempt until it has got a longer lease. Then the orders go to the next
// executor, as they do when job-runner restarts with another user for the job.
type replacedExecutor struct {
	next *executor.Executor

	mu          sync.Mutex
	first, last time.Duration // the ends of the attempt's leases
	restarted   time.Duration // when the job was started again
}

func (e *replacedExecutor) Attempt(ctx context.Context, o jobs.Order) (r jobs.Reply, err error) {
	e.mu.Lock()
	r.Clock, err = deadman.ToBootTime(time.Now())
	replaced := e.last > e.first+500*time.Millisecond
	if !replaced {
		e.first, e.last = cmp.Or(e.first, o.Until), max(e.last, o.Until)
	} else if o.Start != nil {
		e.restarted = cmp.Or(e.restarted, r.Clock)
	}
	e.mu.Unlock()
	if replaced {
		return e.next.Attempt(ctx, o)
	}
	return r, cmp.Or(err, wait.Sleep(ctx, 20*time.Millisecond))
}

// The executor of the former user runs the attempt until its lease ends.
func TestUnknownAttemptKeepsItsLease(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.22", "true", true)
	e := &replacedExecutor{next: executor.New(n.host.Config.Jobs.Find, t.TempDir(), "")}
	n.useExecutor(t, e)
	defer e.next.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	d := n.newTerm(ctx, t)
	id, err := d.queue.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)
	renew := func() { d.lease.until.Store(new(time.Now().Add(time.Second))) }
	renew()
	go func() {
		for wait.Sleep(ctx, 50*time.Millisecond) == nil {
			renew()
		}
	}()

	step := d.work(ctx, queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }})
	e.mu.Lock()
	defer e.mu.Unlock()
	if step.State != jobs.Succeeded || e.restarted < e.last {
		t.Errorf("the job has %s; its attempts overlap by %s", step.State, e.last-e.restarted)
	}
}

// A job that waits in the queue would run whenever maintenance ends.
func TestScheduleThatSkipsWaitsForMaintenance(t *testing.T) {
	n, ctx := newActiveNode(t, "127.71.15.83", "true", false), t.Context()
	job := &n.host.Config.Jobs[0]
	job.Schedule, job.Missed = "@every 1s", "skip"
	d := n.newTerm(ctx, t)
	isQueued := func() (bool, error) {
		all, err := d.queue.Summaries(ctx)
		return err == nil && all[0].Waiting > 0, err
	}
	n.view.Store(&cluster.View{Info: &cluster.Info{Maintenance: &cluster.Maintenance{}}})
	go d.schedule(ctx, *job)
	time.Sleep(2 * time.Second)
	if queued, err := isQueued(); queued || err != nil {
		t.Fatalf("in maintenance, the job is queued: %t, %v", queued, err)
	}

	n.view.Store(&cluster.View{}) // the run is less than a minute late
	soon, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	must(t, wait.Until(soon, 50*time.Millisecond, isQueued))
}

// lineCounter counts the lines of a log.
type lineCounter struct{ atomic.Int64 }

func (c *lineCounter) Write(p []byte) (int, error) {
	c.Add(1)
	return len(p), nil
}

// Every role may send notifications, and River logs each one that it cannot use.
func TestNotificationsCannotFillTheLog(t *testing.T) {
	t.Parallel()
	ctx, began := t.Context(), time.Now()
	n := newActiveNode(t, "127.71.15.121", "true", false)
	var lines lineCounter
	q, err := queue.Open(ctx, n.poolConfig(t), n.host.Config.Jobs, nil, slog.New(slog.NewTextHandler(&lines, nil)))
	must(t, err)
	must(t, q.Start(ctx))
	for floods := 0; floods < 3; {
		if lines.Load() > 0 { // River listens
			floods++
		}
		execute(t, n.db, "select pg_notify('understudy_jobs.river_insert', 'x' || g) from generate_series(1, 500) g")
	}
	if got, limit := lines.Load(), 10+int64(time.Since(began)/(10*time.Second)); got > limit {
		t.Errorf("River logged %d lines, want at most %d", got, limit)
	}
}

// An executor that starts after a typo in understudy.yaml has no good file. The job must wait, and
// every report must say why, because the alarm needs 30 s without a break.
func TestJobWaitsForAValidConfiguration(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.122", "echo begun; sleep 600", false)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	loading, loaded := make(chan struct{}, 100), make(chan error)
	e := executor.New(func(string) (config.Job, error) {
		loading <- struct{}{}
		return n.host.Config.Jobs[0], <-loaded
	}, t.TempDir(), "")
	defer e.Close()
	defer close(loaded)
	n.useExecutor(t, e)
	d := n.newTerm(ctx, t)
	n.problem.Store(new(""))
	n.dispatcher.Store(d)
	id, err := d.queue.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)
	execute(t, n.db, "update understudy_jobs.river_job set state = 'running'") // as River does
	ended := make(chan jobs.Step, 1)
	go func() {
		ended <- d.work(ctx, queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }})
	}()
	waitForAttempt := func() {
		select {
		case <-loading:
		case step := <-ended:
			t.Fatalf("the job has ended: %s", step.State)
		}
	}

	waitForAttempt()
	loaded <- errors.New("unknown field mail")
	waitForAttempt()
	if got, want := n.report(ctx).Problem, "jobs named import are waiting: a has not started one: unknown field mail"; got != want {
		t.Errorf("during the next try, the problem is %q, want %q", got, want)
	}
	loaded <- nil
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) { return n.report(ctx).Problem == "", nil }))
	if job, err := d.queue.Job(ctx, id); err != nil || job.State != jobs.Running || len(job.Attempts) != 1 {
		t.Errorf("after the correction: %+v, %v", job, err)
	}
}

// renewedExecutor ends an attempt with success when its lease has been granted three times.
type renewedExecutor struct{ grants atomic.Int32 }

func (e *renewedExecutor) Attempt(ctx context.Context, o jobs.Order) (r jobs.Reply, err error) {
	switch {
	case o.Until != 0:
		e.grants.Add(1)
	case o.Follow != nil:
		r.Result.Outcome = jobs.Success
		err = wait.Until(ctx, 20*time.Millisecond, func() (bool, error) { return e.grants.Load() >= 3, nil })
	}
	r.Clock = time.Hour
	return r, err
}

// The commit of a new attempt can wait for a standby. That takes nothing from the job's time.
func TestTimeoutBeginsAfterTheCommit(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.124", "true", false)
	n.useExecutor(t, &renewedExecutor{})
	d, declared := n.newTerm(t.Context(), t), n.host.Config.Jobs[0]
	declared.Timeout = 4*time.Second - giveUpAfter // the renewals end after 4 s
	execute(t, n.db, "create function slow() returns trigger language plpgsql as 'begin perform pg_sleep(4); return new; end'; "+
		"create trigger slow before insert on understudy_jobs.attempts for each row execute function slow()")
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	id, err := d.queue.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)
	must(t, d.start(ctx, queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }}, declared, queue.Record{}))
	if job, err := d.queue.Job(ctx, id); err != nil || len(job.Attempts) != 1 || job.Attempts[0].Outcome != jobs.Success {
		t.Errorf("got %+v, %v", job, err)
	}
}

// endedExecutor has an attempt that has succeeded. It sends the output first, and then the result.
type endedExecutor struct{}

func (endedExecutor) Attempt(_ context.Context, o jobs.Order) (r jobs.Reply, err error) {
	switch {
	case o.Follow == nil:
	case o.Follow.Offset == 0:
		r.Output.Data = []byte("working\n")
	default:
		r.Result.Outcome = jobs.Success
	}
	r.Clock = time.Hour
	return r, nil
}

// The database can hold up the output for longer than the job may run, as when a commit waits for a
// standby. The node keeps the result meanwhile.
func TestResultOutlastsABlockedSave(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.125", "true", false)
	n.useExecutor(t, endedExecutor{})
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	d, declared := n.newTerm(ctx, t), n.host.Config.Jobs[0]
	execute(t, n.db, "alter table understudy_jobs.outputs add constraint broken check (false)")
	id, err := d.queue.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)
	const limit = 3 * time.Second // of the renewals, and of the lease
	declared.Timeout = limit - giveUpAfter
	d.lease.until.Store(new(time.Now().Add(limit)))
	job := queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }}
	ended := make(chan error, 1)
	go func() { ended <- d.start(ctx, job, declared, queue.Record{}) }()

	time.Sleep(limit + time.Second)
	if got := d.stuck(nil); !strings.Contains(got, "cannot be saved") || !strings.Contains(got, "broken") {
		t.Errorf("the problem is %q", got)
	}
	execute(t, n.db, "alter table understudy_jobs.outputs drop constraint broken")
	must(t, <-ended)
	if job, err := d.queue.Job(ctx, id); err != nil || len(job.Attempts) != 1 || job.Attempts[0].Outcome != jobs.Success {
		t.Errorf("got %+v, %v", job, err)
	}
	if got := d.stuck(nil); got != "" {
		t.Errorf("afterwards, the problem is %q", got)
	}
}

// A database in SQL_ASCII stores any bytes. One job that is not UTF-8 would fail every fetch.
func TestEnqueueRefusesInvalidUTF8(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.15.123", "true", false), t.Context()
	job := &n.host.Config.Jobs[0]
	job.Parameters, job.SQLRoles = map[string]config.Parameter{"file": {}}, []string{"postgres"}
	execute(t, n.db, "create database shop encoding 'SQL_ASCII' locale 'C' template template0")
	app, err := pgx.Connect(ctx, n.db.DSN()+" dbname=shop client_encoding=SQL_ASCII")
	must(t, err)
	defer app.Close(ctx)
	_, err = app.Exec(ctx, "create schema understudy_jobs authorization understudy_jobs")
	must(t, err)
	conf := n.poolConfig(t)
	conf.ConnConfig.Database, conf.ConnConfig.RuntimeParams["client_encoding"] = "shop", "UTF8"
	q, err := queue.Open(ctx, conf, n.host.Config.Jobs, nil, n.host.Log)
	must(t, err)

	enqueue := func(file, key string) error {
		_, err := app.Exec(ctx, "select understudy_jobs.enqueue('import', jsonb_build_object('file', $1::text), $2)", file, key)
		return err
	}
	must(t, enqueue("Müller", "Müller"))
	for _, err := range []error{enqueue("M\xfcller", ""), enqueue("a", "M\xfcller")} {
		if err == nil || !strings.Contains(err.Error(), "22021") {
			t.Errorf("a call in Latin-1: got %v", err)
		}
	}
	if all, err := q.History(ctx, jobs.Filter{Limit: 10}); err != nil || len(all) != 1 {
		t.Errorf("the history has %+v, %v", all, err)
	}
}
