package jobrunner

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/jobrunner/queue"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
)

// refusingExecutor answers every order with an error that has this message.
type refusingExecutor string

func (e refusingExecutor) Attempt(context.Context, jobs.Order) (jobs.Reply, error) {
	return jobs.Reply{}, api.Errorf(http.StatusForbidden, api.CodeForbidden, "%s", string(e))
}

// runningUnits has every executor's socket started already.
type runningUnits struct{ node.Units }

func (runningUnits) Start(context.Context, string) error { return nil }

// A runner, or the user of a job, chooses the text with which it refuses an attempt. The active
// node's report quotes that text, and no node reads a report of over 1 MiB.
func TestARefusalCannotMakeTheReportLong(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.126", "true", false)
	n.useExecutor(t, refusingExecutor("no room"+strings.Repeat("<", 174_700)))
	n.local.units = runningUnits{}
	d := n.newTerm(t.Context(), t)
	n.problem.Store(new(""))
	n.dispatcher.Store(d)
	id, err := d.queue.Enqueue(t.Context(), jobs.Request{Name: "import"})
	must(t, err)
	// Not through start: on a busy machine, such a long answer can miss its time limit.
	_, err = n.local.Attempt(t.Context(), jobs.Order{Name: "import", Start: &jobs.Start{ID: id, Number: 1}})
	if !api.IsUndelivered(err) {
		t.Fatalf("got %.200v, want a refusal", err)
	}
	f := follower{dispatcher: d, job: queue.Delivery{ID: id, Name: "import"}}
	_ = f.noteNotStarted(err) // returns err
	r := n.report(t.Context())
	text, err := json.Marshal(cluster.Report{Vitals: cluster.Vitals{Jobs: r}})
	must(t, err)
	if len(text) > 16<<10 || !strings.Contains(r.Problem, "no room") {
		t.Errorf("the report has %d bytes; problem: %.200s", len(text), r.Problem)
	}
}

// The database still answers the report's query, but refuses a write.
func TestRefusedWritesAreReported(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.173", "true", false)
	n.host.Config.Jobs[0].Schedule = "@every 1s"
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	d := n.newTerm(ctx, t)
	n.problem.Store(new(""))
	n.dispatcher.Store(d)
	expect := func(isReported bool) {
		t.Helper()
		must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
			return strings.Contains(n.report(ctx).Problem, "permission denied") == isReported, ctx.Err()
		}))
	}

	execute(t, n.db, "revoke insert on understudy_jobs.river_job, understudy_jobs.attempts from "+pgrepl.JobsRole)
	go wait.Retry(ctx, 50*time.Millisecond, func() error { return d.schedule(ctx, n.host.Config.Jobs[0]) })
	expect(true)
	execute(t, n.db, "grant insert on understudy_jobs.river_job to "+pgrepl.JobsRole)
	expect(false)

	id, err := d.queue.Enqueue(ctx, jobs.Request{Name: "import"})
	must(t, err)
	go d.work(ctx, queue.Delivery{ID: id, Name: "import", Canceled: func() bool { return false }})
	expect(true)
	execute(t, n.db, "grant insert on understudy_jobs.attempts to "+pgrepl.JobsRole)
	expect(false)
}
