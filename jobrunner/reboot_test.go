package jobrunner

import (
	"context"
	"crypto/tls"
	"net"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/jobrunner/queue"
)

// fakeRunner has a clock that stands still. Each attempt succeeds at once.
type fakeRunner struct {
	api.Jobs
	uptime, offers atomic.Int64
	firstLease     chan time.Duration
}

func (r *fakeRunner) Offer() (jobs.Offer, error) {
	r.offers.Add(1)
	return jobs.Offer{Clock: time.Duration(r.uptime.Load()), Names: []string{"import"}}, nil
}

func (r *fakeRunner) Attempt(_ context.Context, o jobs.Order) (jobs.Reply, error) {
	clock := time.Duration(r.uptime.Load())
	if o.Start != nil {
		r.firstLease <- o.Until - clock
	}
	return jobs.Reply{Clock: clock, Result: jobs.Result{Outcome: jobs.Success}}, nil
}

// The commit of an attempt can wait for a standby while the chosen runner reboots. A lease in the
// runner's former time since boot would never end, so the job could run beside its next attempt.
func TestRebootOfARunnerExtendsNoLease(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.231", "true", true)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	runner := &fakeRunner{firstLease: make(chan time.Duration, 1)}
	runner.uptime.Store(int64(30 * 24 * time.Hour))
	server := httptest.NewTLSServer(api.JobsHandler(runner))
	defer server.Close()
	n.peers = api.NewClient(&tls.Config{InsecureSkipVerify: true})
	n.view.Load().Nodes["r"] = cluster.Node{Name: "r", Kind: cluster.Runner, Address: "127.0.0.1",
		Ports: cluster.Ports{API: server.Listener.Addr().(*net.TCPAddr).Port}}
	n.host.Config.Jobs[0].Where = jobs.OnRunner
	d := n.newTerm(ctx, t)
	go d.nodes.watch(ctx, n.peers, n.view.Load)
	id, err := d.queue.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)

	blocker, err := pgx.Connect(ctx, n.db.DSN())
	must(t, err)
	defer blocker.Close(ctx)
	_, err = blocker.Exec(ctx, "begin; lock understudy_jobs.attempts in share mode")
	must(t, err)
	ended := make(chan jobs.Step, 1)
	go func() {
		ended <- d.work(ctx, queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }})
	}()
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (waits bool, err error) {
		err = blocker.QueryRow(ctx, "select exists (select from pg_locks where not granted)").Scan(&waits)
		return waits, err
	}))
	runner.uptime.Store(int64(time.Minute))
	before := runner.offers.Load()
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) { return runner.offers.Load() >= before+2, nil }))
	_, err = blocker.Exec(ctx, "commit")
	must(t, err)

	if step := <-ended; step.State != jobs.Succeeded {
		t.Fatalf("the job is %s", step.State)
	}
	if lease := <-runner.firstLease; lease > time.Minute+jobs.Grace(cluster.Runner) {
		t.Errorf("the attempt has a lease of %s", lease)
	}
}
