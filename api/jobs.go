package api

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
)

// Jobs is what job-runner serves.
type Jobs interface {
	Executor
	Offer() (jobs.Offer, error)
	// Authorize reports whether an application's token is that of a declared job.
	Authorize(name, token string) bool
	// Queue fails unless this node is active.
	Queue() (JobQueue, error)
}

// Executor runs attempts.
type Executor interface {
	Attempt(context.Context, jobs.Order) (jobs.Reply, error)
}

// JobQueue is the queue of the active node.
type JobQueue interface {
	Enqueue(context.Context, jobs.Request) (id int64, err error)
	Cancel(ctx context.Context, id int64) error
	Job(ctx context.Context, id int64) (jobs.Job, error)
	History(context.Context, jobs.Filter) ([]jobs.Job, error)
	Log(context.Context, jobs.Cursor) (jobs.Log, error)
	Summaries(context.Context) ([]cluster.JobSummary, error)
}

// JobStatus answers an application.
type JobStatus struct {
	ID    int64      `json:"id"`
	State jobs.State `json:"state,omitempty"`
}

// jobs decides who reaches JobsHandler.
func (b Backend) jobs(mux *http.ServeMux) {
	forward := func(w http.ResponseWriter, r *http.Request) { b.Jobs.ServeHTTP(w, r) }
	mux.Handle("GET /api/v1/lease", b.managers(func(w http.ResponseWriter, _ *http.Request) { reply(w, http.StatusOK, b.Lease()) }))
	for _, path := range []string{"offer", "attempt"} {
		mux.Handle("POST /api/v1/jobs/"+path, b.managers(forward))
	}
	for _, path := range []string{"enqueue", "cancel"} {
		mux.Handle("POST /api/v1/jobs/"+path, b.managers(b.activeOnly(forward)))
	}
	for _, path := range []string{"history", "log"} {
		mux.Handle("POST /api/v1/jobs/"+path, b.managersAndRunners(b.activeOnly(forward)))
	}
	mux.Handle("POST /api/v1/jobs/summaries", b.members(b.activeOnly(forward)))

	mux.Handle("POST /api/v1/run/{name}", b.activeOnly(forward)) // these two check a token
	mux.Handle("GET /api/v1/run/{name}/{id}", b.activeOnly(forward))
}

// ExecutorHandler serves the socket of an executor.
func ExecutorHandler(e Executor) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, o jobs.Order) (any, error) { return e.Attempt(ctx, o) })
	})
}

// JobsHandler serves job-runner's socket, which only understudy's user can open.
func JobsHandler(j Jobs) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST /api/v1/jobs/attempt", ExecutorHandler(j))
	mux.HandleFunc("POST /api/v1/jobs/offer", func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(context.Context, struct{}) (any, error) { return j.Offer() })
	})
	mux.Handle("POST /api/v1/jobs/enqueue", onQueue(j, JobQueue.Enqueue))
	mux.Handle("POST /api/v1/jobs/history", onQueue(j, JobQueue.History))
	mux.Handle("POST /api/v1/jobs/log", onQueue(j, JobQueue.Log))
	mux.Handle("POST /api/v1/jobs/summaries", onQueue(j, func(q JobQueue, ctx context.Context, _ struct{}) (any, error) { return q.Summaries(ctx) }))
	mux.Handle("POST /api/v1/jobs/cancel", onQueue(j, func(q JobQueue, ctx context.Context, id int64) (struct{}, error) {
		return struct{}{}, q.Cancel(ctx, id)
	}))
	mux.HandleFunc("POST /api/v1/run/{name}", forApplication(j, func(q JobQueue, r *http.Request) (s JobStatus, err error) {
		in := jobs.Request{Name: r.PathValue("name"), Key: r.Header.Get("Idempotency-Key")}
		if err := json.NewDecoder(io.LimitReader(r.Body, maxBody)).Decode(&in.Parameters); err != nil && !errors.Is(err, io.EOF) {
			return s, Errorf(http.StatusBadRequest, CodeBadRequest, "the body must be a JSON object of strings: %v", err)
		}
		s.ID, err = q.Enqueue(r.Context(), in)
		return s, err
	}))
	mux.HandleFunc("GET /api/v1/run/{name}/{id}", forApplication(j, func(q JobQueue, r *http.Request) (JobStatus, error) {
		id, _ := strconv.ParseInt(r.PathValue("id"), 10, 64) // no job has the ID 0
		job, err := q.Job(r.Context(), id)
		if err == nil && job.Name != r.PathValue("name") {
			err = jobs.ErrNoJob
		}
		return JobStatus{job.ID, job.State}, err
	}))
	return mux
}

func onQueue[In, Out any](j Jobs, do func(JobQueue, context.Context, In) (Out, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, in In) (any, error) {
			q, err := j.Queue()
			if err != nil {
				return nil, err
			}
			out, err := do(q, ctx, in)
			if err != nil {
				return nil, queueError(err)
			}
			return out, nil
		})
	}
}

func forApplication(j Jobs, do func(JobQueue, *http.Request) (JobStatus, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if !j.Authorize(r.PathValue("name"), strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")) {
			w.Header().Set("WWW-Authenticate", "Bearer")
			fail(w, Errorf(http.StatusUnauthorized, CodeForbidden,
				"this is not the token of such a job; its token_file needs 16 characters, and the user understudy must be able to read it"))
			return
		}
		var status JobStatus
		q, err := j.Queue()
		if err == nil {
			status, err = do(q, r)
		}
		if err != nil {
			fail(w, queueError(err))
			return
		}
		reply(w, http.StatusOK, status)
	}
}

// queueError treats a database failure as temporary: a failover may be under way.
func queueError(err error) *Error {
	if known, ok := errors.AsType[*Error](err); ok {
		return known
	}
	if errors.Is(err, jobs.ErrNoJob) {
		return Errorf(http.StatusNotFound, CodeNotFound, "%v", err)
	}
	return Errorf(http.StatusServiceUnavailable, CodeFailed, "%v", err)
}

// Undelivered says that an order has certainly not reached its executor.
func Undelivered(err error) error {
	return Errorf(http.StatusServiceUnavailable, CodeUndelivered, "%v", err)
}

// IsUndelivered reports whether a request that has failed has certainly had no effect.
func IsUndelivered(err error) bool {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Op == "dial"
	}
	known, ok := errors.AsType[*Error](err)
	return ok && (known.Code == CodeUndelivered || known.Code == CodeForbidden)
}

// NewExecutorClient returns a client for Execute. It keeps no connection, because an idle executor
// exits.
func NewExecutorClient(socket string) *Client {
	c := NewSocketClient(socket)
	c.http.Transport.(*http.Transport).DisableKeepAlives = true
	return c
}

// Execute gives an order to a local executor. The path selects the limit of the answer.
func (c *Client) Execute(ctx context.Context, o jobs.Order) (r jobs.Reply, err error) {
	err = c.do(ctx, http.MethodPost, "https://executor/api/v1/jobs/attempt", "the executor", o, &r)
	return r, err
}

// Attempt gives an order to a node.
func (c *Client) Attempt(ctx context.Context, n cluster.Node, o jobs.Order) (r jobs.Reply, err error) {
	err = c.call(ctx, http.MethodPost, n, "jobs/attempt", o, &r)
	return r, err
}

// Lease returns a node's lease.
func (c *Client) Lease(ctx context.Context, n cluster.Node) (t cluster.Lease, err error) {
	err = c.call(ctx, http.MethodGet, n, "lease", nil, &t)
	return t, err
}

// JobOffer asks a runner which jobs it can run.
func (c *Client) JobOffer(ctx context.Context, n cluster.Node) (o jobs.Offer, err error) {
	err = c.call(ctx, http.MethodPost, n, "jobs/offer", struct{}{}, &o)
	return o, err
}

// Enqueue adds a job, and returns its ID.
func (c *Client) Enqueue(ctx context.Context, active cluster.Node, in jobs.Request) (id int64, err error) {
	err = c.call(ctx, http.MethodPost, active, "jobs/enqueue", in, &id)
	return id, err
}

// CancelJob ends a waiting job, and asks a running one to stop.
func (c *Client) CancelJob(ctx context.Context, active cluster.Node, id int64) error {
	return c.call(ctx, http.MethodPost, active, "jobs/cancel", id, nil)
}

// JobHistory returns jobs, the newest first.
func (c *Client) JobHistory(ctx context.Context, active cluster.Node, f jobs.Filter) (all []jobs.Job, err error) {
	err = c.call(ctx, http.MethodPost, active, "jobs/history", f, &all)
	return all, err
}

// JobLog returns the next chunks of a job's output.
func (c *Client) JobLog(ctx context.Context, active cluster.Node, from jobs.Cursor) (l jobs.Log, err error) {
	err = c.call(ctx, http.MethodPost, active, "jobs/log", from, &l)
	return l, err
}

// JobSummaries describes the jobs of each name.
func (c *Client) JobSummaries(ctx context.Context, active cluster.Node) (all []cluster.JobSummary, err error) {
	err = c.call(ctx, http.MethodPost, active, "jobs/summaries", struct{}{}, &all)
	return all, err
}
