package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/test/rig"
)

// Jobs holds the figures of the job queue.
type Jobs struct {
	PerSecond float64   `json:"jobs_per_second"`
	StartMs   []float64 `json:"enqueue_to_start_ms"`
	// From the kill of the active node until another accepts writes, and from there until a resumable
	// job continues.
	FailoverMs []float64 `json:"failover_ms"`
	ResumeMs   []float64 `json:"resume_after_failover_ms"`
}

// benchJobs declares a job that does nothing, and one that reports its start through a pipe.
const benchJobs = `jobs:
  - {name: nothing, sql_roles: [postgres], concurrency: 16, command: [/bin/true]}
  - {name: stamp, sql_roles: [postgres], resumable: true, parameters: {seconds: {}}, command: [/bin/sh, -c, 'echo >%s; exec sleep $JOB_PARAM_SECONDS']}
`

func (b *bench) jobs(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(2+b.Runs)*time.Minute)
	defer cancel()
	file := filepath.Join(b.Dir, "started")
	if err := cmp.Or(syscall.Mkfifo(file, 0o666), b.rig.DeclareJobs(ctx, fmt.Sprintf(benchJobs, file))); err != nil {
		return err
	}
	defer os.Remove(file)
	pipe, err := os.OpenFile(file, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { pipe.Close() })
	m := &jobsMeter{bench: b, pipe: pipe, out: &Jobs{}}
	b.report.Jobs = m.out
	for _, step := range []func(context.Context) error{m.connect, m.latency, m.throughput} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	defer func() { _ = m.conn.Close(ctx) }()
	if _, err := m.conn.Exec(ctx, `select understudy_jobs.enqueue('stamp', '{"seconds": 3600}')`); err != nil {
		return err
	}
	if _, err := m.started(); err != nil {
		return err
	}
	for run := range b.Runs {
		if err := m.resume(ctx); err != nil {
			return err
		}
		b.printf("jobs %d of %d: a job continues %.0f ms after a failover of %.0f ms", run+1, b.Runs, m.out.ResumeMs[run], m.out.FailoverMs[run])
	}
	return nil
}

type jobsMeter struct {
	*bench
	pipe *os.File
	conn *pgx.Conn
	out  *Jobs
}

// connect opens a session on the primary, once the queue exists.
func (m *jobsMeter) connect(ctx context.Context) error {
	if err := wait.Retry(ctx, 10*time.Millisecond, func() error {
		conn, err := rig.ConnectToPrimary(m.rig.Nodes)(ctx)
		m.conn = cmp.Or(conn, m.conn)
		return err
	}); err != nil {
		return err
	}
	return wait.Retry(ctx, 10*time.Millisecond, func() error {
		_, err := m.conn.Exec(ctx, `select understudy_jobs.enqueue('nothing')`)
		return err
	})
}

// started waits until a job stamp has started.
func (m *jobsMeter) started() (time.Time, error) {
	_, err := m.pipe.Read(make([]byte, 1))
	return time.Now(), err
}

func (m *jobsMeter) latency(ctx context.Context) error {
	for range 50 {
		began := time.Now()
		if _, err := m.conn.Exec(ctx, `select understudy_jobs.enqueue('stamp', '{"seconds": 0}')`); err != nil {
			return err
		}
		at, err := m.started()
		if err := cmp.Or(err, wait.Sleep(ctx, 100*time.Millisecond)); err != nil {
			return err
		}
		m.out.StartMs = append(m.out.StartMs, at.Sub(began).Seconds()*1000)
	}
	return nil
}

func (m *jobsMeter) throughput(ctx context.Context) error {
	const count = 3000
	began := time.Now()
	if _, err := m.conn.Exec(ctx, `select understudy_jobs.enqueue('nothing') from generate_series(1, $1::int)`, count); err != nil {
		return err
	}
	err := wait.Until(ctx, 100*time.Millisecond, func() (done bool, err error) {
		err = m.conn.QueryRow(ctx, `select not exists (select from understudy_jobs.jobs where state <> 'succeeded')`).Scan(&done)
		return done, err
	})
	m.out.PerSecond = count / time.Since(began).Seconds()
	return err
}

func (m *jobsMeter) resume(ctx context.Context) error {
	status, err := m.waitHealthy(ctx, 0)
	if err != nil {
		return err
	}
	_ = m.conn.Close(ctx)
	killed := time.Now()
	if err := cmp.Or(dev.Kill(ctx, m.Dir, status.Active, dev.All), m.connect(ctx)); err != nil {
		return err
	}
	writable := time.Now()
	resumed, err := m.started()
	m.out.FailoverMs = append(m.out.FailoverMs, writable.Sub(killed).Seconds()*1000)
	m.out.ResumeMs = append(m.out.ResumeMs, resumed.Sub(writable).Seconds()*1000)
	return cmp.Or(err, dev.Start(ctx, m.Dir, status.Active))
}

func (j *Jobs) print(w io.Writer) {
	fmt.Fprintf(w, "\nJobs: %.0f a second; from enqueue to start %.0f ms (target 50)\n", j.PerSecond, probe.Median(j.StartMs))
	fmt.Fprintf(w, "A resumable job continues %.0f ms (target 1000) after a failover of %.0f ms\n", probe.Median(j.ResumeMs), probe.Median(j.FailoverMs))
}
