package jobrunner

import (
	"bytes"
	"cmp"
	"context"
	"crypto/subtle"
	"fmt"
	"net/http"
	"os"
	"os/user"
	"path/filepath"
	"time"
	"unicode/utf8"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/jobrunner/queue"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/packaging"
)

// minToken is the length below which a token could be guessed.
const minToken = 16

// executors passes orders to the process of each job's user.
type executors struct {
	host   *node.Host
	units  node.Units
	byUser map[string]executorClient
}

type executorClient struct {
	*api.Client
	unit string // starts it
}

func newExecutors(host *node.Host) *executors {
	e := &executors{host, host.Units(), map[string]executorClient{}}
	for _, name := range host.Config.Jobs.Users() {
		unit, socket := packaging.JobsSocket(name), host.Layout.Executor(name)
		if host.Config.Services.IsDevMode() { // it has only one user
			unit, socket = "understudy-jobs.service", host.Layout.Executor("")
		}
		e.byUser[name] = executorClient{api.NewExecutorClient(socket), unit}
	}
	return e
}

// Attempt passes an order on. It starts the executor's socket if that is missing.
func (e *executors) Attempt(ctx context.Context, o jobs.Order) (jobs.Reply, error) {
	declared, err := e.host.Config.Jobs.Find(o.Name)
	if err != nil {
		return jobs.Reply{}, api.Undelivered(err)
	}
	if _, err := user.Lookup(declared.User); err != nil && o.Start != nil {
		return jobs.Reply{}, api.Undelivered(err)
	}
	client := e.byUser[declared.User]
	reply, err := client.Execute(ctx, o)
	if api.IsUndelivered(err) {
		if err := e.units.Start(ctx, client.unit); err != nil {
			return reply, api.Undelivered(fmt.Errorf("run 'understudy install-permissions' on %s: %w", e.host.Record.Node.Name, err))
		}
		reply, err = client.Execute(ctx, o)
	}
	if api.IsUndelivered(err) {
		err = api.Undelivered(fmt.Errorf("%s does not answer on %s: %w", client.unit, e.host.Record.Node.Name, err))
	}
	return reply, err
}

// Attempt implements api.Jobs.
func (r *Runner) Attempt(ctx context.Context, o jobs.Order) (jobs.Reply, error) {
	return r.local.Attempt(ctx, o)
}

// Offer implements api.Jobs.
func (r *Runner) Offer() (o jobs.Offer, err error) {
	allowed := r.host.FilesOrEmpty().AllowsJobs(len(r.host.Config.Files) > 0)
	for _, j := range r.host.Config.Jobs {
		if _, err := user.Lookup(j.User); err == nil && allowed {
			o.Names = append(o.Names, j.Name)
		}
	}
	o.Clock, err = deadman.ToBootTime(time.Now())
	return o, err
}

// Authorize implements api.Jobs. It reads the file each time, so that a new token works at once.
func (r *Runner) Authorize(name, token string) bool {
	declared, err := r.host.Config.Jobs.Find(name)
	if err != nil || declared.TokenFile == "" {
		return false
	}
	text, _ := os.ReadFile(filepath.Join(r.host.Layout.Root, declared.TokenFile)) // the error for the caller names this cause
	want := bytes.TrimSpace(text)
	return len(want) >= minToken && subtle.ConstantTimeCompare(want, []byte(token)) == 1
}

// Queue implements api.Jobs.
func (r *Runner) Queue() (api.JobQueue, error) {
	if d := r.dispatcher.Load(); d != nil {
		return requests{d.queue, d}, nil
	}
	if len(r.host.Config.Jobs) == 0 {
		return nil, api.Errorf(http.StatusNotFound, api.CodeNotFound,
			"understudy.yaml on %s declares no jobs; after you add one, restart understudy-job-runner", r.self.Name)
	}
	return nil, api.Errorf(http.StatusServiceUnavailable, api.CodeNoActive, "the queue is not open: %s",
		cmp.Or(*r.problem.Load(), "this node has just become active"))
}

// requests implements api.JobQueue.
type requests struct {
	*queue.Queue
	d *dispatcher
}

func (q requests) Summaries(ctx context.Context) ([]cluster.JobSummary, error) {
	return q.d.summaries(ctx)
}

func (q requests) Enqueue(ctx context.Context, in jobs.Request) (int64, error) {
	if !utf8.ValidString(in.Key) {
		return 0, api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "the key must be UTF-8")
	}
	declared, err := q.d.host.Config.Jobs.Find(in.Name)
	if err == nil {
		_, err = declared.Arguments(in.Parameters)
	}
	if err != nil {
		return 0, api.Errorf(http.StatusBadRequest, api.CodeBadRequest, "%v", err)
	}
	return q.Queue.Enqueue(ctx, in)
}
