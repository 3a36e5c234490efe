// Package jobload is a client that enqueues jobs while faults happen, and then checks what became
// of each. The jobs write journals to a directory that all nodes share.
package jobload

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// LongEvery is the number of short jobs for each long one.
	LongEvery = 200
	steps     = 20 // of a long job, half a second each
	// frozen is a silence of a long job that only a freeze explains.
	frozen = 2 * time.Second
)

// Declarations returns the section jobs of understudy.yaml. More jobs may be appended.
func Declarations(journals string) string {
	return fmt.Sprintf(`jobs:
  - name: short
    where: any
    concurrency: 4
    sql_roles: [postgres, notes]
    command: [/bin/sh, -c, 'echo $JOB_ID >>%[1]s/short']
  - name: long
    where: any
    concurrency: 4
    sql_roles: [postgres, notes]
    resumable: true
    command:
      - /bin/bash
      - -c
      - |
        cd $JOB_PROGRESS_DIR
        for ((n = $(cat done || echo 0); n < %[2]d; n++)); do
          echo $JOB_ID $JOB_FENCING_TOKEN $n $EPOCHREALTIME >>%[1]s/long
          echo $n >new && mv new done && sleep 0.5
        done
`, journals, steps)
}

// Load is the client.
type Load struct {
	Journals string
	// Connect returns a session on the primary, as the superuser postgres or notes.
	Connect func(context.Context) (*pgx.Conn, error)

	conn     *pgx.Conn
	accepted map[int64]string // the names, by ID
	count    int              // more than those if a lost job's ID was used again
}

// New creates empty journals that every user can write.
func New(journals string, connect func(context.Context) (*pgx.Conn, error)) (*Load, error) {
	err := errors.Join(os.MkdirAll(journals, 0o755), os.WriteFile(journals+"/short", nil, 0o600), os.WriteFile(journals+"/long", nil, 0o600),
		os.Chmod(journals+"/short", 0o666), os.Chmod(journals+"/long", 0o666))
	return &Load{Journals: journals, Connect: connect, accepted: map[int64]string{}}, err
}

// do repeats work on new sessions until it succeeds.
func (l *Load) do(ctx context.Context, timeout time.Duration, work func(context.Context) error) error {
	return wait.Retry(ctx, 50*time.Millisecond, func() (err error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		if l.conn == nil {
			if l.conn, err = l.Connect(ctx); err != nil {
				return err
			}
		}
		if err = work(ctx); err != nil {
			l.Close()
		}
		return err
	})
}

// Close ends the session.
func (l *Load) Close() {
	if l.conn != nil {
		_ = l.conn.PgConn().Conn().Close()
		l.conn = nil
	}
}

// Run enqueues short jobs, and long ones between them, evenly over a time. It returns early if ctx
// ends.
func (l *Load) Run(ctx context.Context, short int, over time.Duration) error {
	for n, began := 0, time.Now(); n < short; n++ {
		if err := wait.Sleep(ctx, time.Until(began.Add(over/time.Duration(short)*time.Duration(n)))); err != nil {
			return err
		}
		err := l.enqueue(ctx, "short", n)
		if err == nil && n%LongEvery == 0 {
			err = l.enqueue(ctx, "long", n)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (l *Load) enqueue(ctx context.Context, name string, key int) error {
	return l.do(ctx, 2*time.Second, func(ctx context.Context) error {
		var id int64
		err := l.conn.QueryRow(ctx, "select understudy_jobs.enqueue($1, key => $2)", name, strconv.Itoa(key)).Scan(&id)
		if err == nil {
			l.accepted[id] = name
			l.count++
		}
		return err
	})
}

// Result says what became of the jobs.
type Result struct {
	Short    int      `json:"short"`
	Long     int      `json:"long"`
	Failed   int      `json:"failed"`  // short jobs whose node failed
	Resumed  int      `json:"resumed"` // attempts that began with the progress of an earlier one
	Thawed   int      `json:"thawed"`  // frozen attempts that took one more step before they were killed
	Problems []string `json:"problems,omitempty"`
}

func (r Result) String() string {
	return fmt.Sprintf("%d short and %d long jobs; %d short ones were marked failed; long ones resumed %d times; %d frozen attempts took a step after the thaw",
		r.Short, r.Long, r.Failed, r.Resumed, r.Thawed)
}

func (r *Result) problem(format string, args ...any) {
	if len(r.Problems) < 20 {
		r.Problems = append(r.Problems, fmt.Sprintf(format, args...))
	}
}

// Check waits until all jobs have ended, and compares the database with the journals.
func (l *Load) Check(ctx context.Context) (r Result, err error) {
	var states map[int64]jobs.State
	if err := l.do(ctx, 10*time.Second, func(ctx context.Context) error {
		var open int
		err := wait.Until(ctx, 250*time.Millisecond, func() (bool, error) {
			err := l.conn.QueryRow(ctx, `select count(*) from understudy_jobs.jobs where name in ('short', 'long') and ended_at is null`).Scan(&open)
			return open == 0, err
		})
		if err != nil {
			return fmt.Errorf("%d jobs have not ended: %w", open, err)
		}
		return l.conn.QueryRow(ctx, `select json_object_agg(id, state) from understudy_jobs.jobs where name in ('short', 'long')`).Scan(&states)
	}); err != nil {
		return r, err
	}
	short, err1 := os.ReadFile(l.Journals + "/short")
	long, err2 := os.ReadFile(l.Journals + "/long")
	runs := map[string]int{}
	for id := range strings.FieldsSeq(string(short)) {
		runs[id]++
	}
	taken := r.readLong(string(long))
	for id, name := range l.accepted {
		switch state, ran := states[id], runs[strconv.FormatInt(id, 10)]; {
		case name == "long":
			if r.Long++; state != jobs.Succeeded || len(taken[id]) != steps {
				r.problem("the long job %d is %q after %d of %d steps", id, state, len(taken[id]), steps)
			}
		case state == jobs.Failed && ran <= 1:
			r.Failed++
		case state != jobs.Succeeded || ran != 1:
			r.problem("the short job %d is %q, and has run %d times", id, state, ran)
		}
	}
	// The client may have been stopped before it got one answer.
	if r.Short = len(l.accepted) - r.Long; len(states) < l.count || len(states) > l.count+1 {
		r.problem("%d jobs were accepted, but the database has %d", l.count, len(states))
	}
	return r, errors.Join(err1, err2)
}

// readLong looks for two attempts at a time, and returns the steps that each job has taken.
func (r *Result) readLong(journal string) map[int64]map[int]bool {
	taken, newest, lastStep := map[int64]map[int]bool{}, map[int64]int64{}, map[int64]float64{}
	for line := range strings.Lines(journal) {
		var id, token int64
		var step int
		var at float64
		if _, err := fmt.Sscan(line, &id, &token, &step, &at); err != nil {
			r.problem("the journal has the line %q", line)
		}
		switch {
		case token > newest[id] && step > 0:
			r.Resumed++
		case token < newest[id] && at-lastStep[token] > frozen.Seconds():
			r.Thawed++ // only the fencing token can stop this
		case token < newest[id]:
			r.problem("job %d runs twice: attempt %d takes step %d beside attempt %d", id, token, step, newest[id])
		}
		if taken[id] == nil {
			taken[id] = map[int]bool{}
		}
		taken[id][step], newest[id], lastStep[token] = true, max(newest[id], token), at
	}
	return taken
}
