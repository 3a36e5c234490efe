package jobrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/logs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/jobrunner/queue"
	"github.com/understudy-ha/understudy/node/config"
)

const (
	requeueEvery = 10 * time.Second
	// eventEvery limits the events about failed commands of one name. Interruptions always get one.
	eventEvery = time.Minute
	maxReason  = 1000 // bytes
)

// dispatcher works on the queue while this node is active.
type dispatcher struct {
	*Runner
	lease *lease
	queue *queue.Queue
	nodes *nodes

	next     sync.Map // the next time of a schedule, by name
	failedAt sync.Map // the time of the last event about a failure, by name
	whyStuck sync.Map // why a job's last try has not started, or cannot be saved, by ID; for a schedule, by name
}

// dispatch opens the queue, and works on it until ctx ends.
func (r *Runner) dispatch(ctx context.Context, l *lease) error {
	ctx, cancel := context.WithCancel(ctx)
	var all sync.WaitGroup
	defer all.Wait()
	defer cancel()
	pg, err := r.host.Postgres()
	if err != nil {
		return err
	}
	conf, err := pg.Access.OpenJobs(ctx, r.host.Config.JobsDatabase)
	pg.Close()
	if err != nil {
		return err
	}
	d := &dispatcher{Runner: r, lease: l, nodes: &nodes{byName: map[string]*target{}}}
	work := func(job queue.Delivery) jobs.Step { return d.work(ctx, job) }
	if d.queue, err = queue.Open(ctx, conf, r.host.Config.Jobs, work, r.host.Log); err != nil {
		return err
	}
	all.Go(func() { d.nodes.watch(ctx, r.peers, r.view.Load) })
	if err := d.queue.Start(ctx); err != nil {
		return err
	}
	r.problem.Store(new(""))
	r.dispatcher.Store(d)
	defer r.dispatcher.Store(nil)
	for _, j := range r.host.Config.Jobs {
		if j.Schedule != "" {
			all.Go(func() { _ = wait.Retry(ctx, time.Second, func() error { return d.schedule(ctx, j) }) })
		}
	}
	for wait.Sleep(ctx, requeueEvery) == nil {
		_ = d.queue.Requeue(ctx, requeueEvery) // the report shows a database that fails
	}
	return nil
}

// schedule enqueues a job at its times. It reads the clock every second, because that may be set.
func (d *dispatcher) schedule(ctx context.Context, j config.Job) error {
	times, err := j.Times()
	if err != nil {
		return err
	}
	last, err := d.queue.HandledAt(ctx, j.Name)
	for err == nil {
		next := times.Next(last)
		d.next.Store(j.Name, next)
		if next.After(time.Now()) {
			d.whyStuck.Delete(j.Name)
		}
		if wait.Sleep(ctx, min(time.Until(next), time.Second)) != nil {
			break
		}
		skip := j.Missed == "skip"
		if skip && jobs.IsInMaintenance(*d.view.Load()) { // at its end, Due says whether the run is too late
			_ = wait.Sleep(ctx, time.Second)
			continue
		}
		if skip && !next.After(time.Now()) { // commits may wait for a standby, and make the run too late
			if err = d.queue.WaitForCommit(ctx); err != nil {
				break
			}
		}
		now := time.Now().Round(0)
		passed, run := jobs.Due(times, last, now, skip)
		if !passed {
			continue
		}
		if err = d.queue.Advance(ctx, j.Name, now, run); err == nil && !run && last.Before(now) {
			d.journal(cluster.EventJob, d.lease.epoch,
				fmt.Sprintf("job %s has missed its run at %s, and skips it", j.Name, next.Format(time.RFC3339)), nil)
		}
		last = now
	}
	if err != nil {
		d.whyStuck.Store(j.Name, waitReason(j.Name, fmt.Errorf("the schedule cannot add a run: %w", err)))
	}
	return err
}

// work runs the attempts of a job, until it has ended or must wait for a retry.
func (d *dispatcher) work(ctx context.Context, job queue.Delivery) jobs.Step {
	declared, _ := d.host.Config.Jobs.Find(job.Name) // only the queues of declared jobs deliver
	defer d.whyStuck.Delete(job.ID)
	for ctx.Err() == nil {
		record, err := d.queue.Record(ctx, job.ID)
		switch step := jobs.Decide(declared.Policy(), record.Attempts, job.Canceled()); {
		case err != nil:
		case step.State == jobs.Running:
			err = d.adopt(ctx, job, declared, record)
		case step.State == jobs.Waiting && !step.After.After(time.Now()):
			err = d.start(ctx, job, declared, record)
		default:
			d.announce(job, step.State, record.Attempts)
			return step
		}
		if err != nil && wait.Sleep(ctx, retryEvery) == nil {
			d.host.Log.Debug("job waits", "id", job.ID, "error", err)
		}
	}
	return jobs.Step{State: jobs.Waiting}
}

// start records a new attempt, starts it, and follows it to its end.
func (d *dispatcher) start(ctx context.Context, job queue.Delivery, declared config.Job, record queue.Record) error {
	if jobs.MustWait(*d.view.Load(), time.Now(), *d.lease.until.Load(), d.lease.former) {
		return errors.New("new attempts must wait")
	}
	f := &follower{dispatcher: d, job: job, have: jobs.Follow{Progress: record.Progress.Checksum()}}
	var err error
	if f.node, err = d.nodes.take(declared, d.self); err != nil {
		return err
	}
	defer d.nodes.count(f.node.Name, -1)
	if f.token, err = d.queue.Begin(ctx, job.ID, f.node.Name); err != nil {
		d.whyStuck.Store(job.ID, waitReason(job.Name, fmt.Errorf("an attempt cannot be recorded: %w", err)))
		return err
	}
	// The commit may have waited for a standby, and a runner may have rebooted meanwhile.
	f.giveUp, f.clock = time.Now().Add(declared.Timeout+giveUpAfter), d.nodes.clockOf(f.node.Name)
	order := f.renewal()
	order.Start = &jobs.Start{ID: job.ID, Number: len(record.Attempts) + 1, Parameters: job.Parameters, Progress: record.Progress}
	if _, err := f.send(ctx, order); api.IsUndelivered(err) {
		err = f.noteNotStarted(err)
		return cmp.Or(d.queue.Save(ctx, job.ID, f.token, jobs.Reply{Result: jobs.Result{Outcome: jobs.NotStarted}}), err)
	}
	return f.run(ctx) // after any other error the attempt may have started
}

// adopt follows an attempt that was started earlier, perhaps by another node.
func (d *dispatcher) adopt(ctx context.Context, job queue.Delivery, declared config.Job, record queue.Record) error {
	last := record.Attempts[len(record.Attempts)-1]
	f := &follower{dispatcher: d, job: job, giveUp: time.Now().Add(declared.Timeout + giveUpAfter),
		token: last.Token, node: d.view.Load().Nodes[last.Node],
		have: jobs.Follow{Offset: record.Offset, Progress: record.Progress.Checksum()}}
	f.node.Name = last.Node // it may have been removed
	f.granted, f.resumable = d.lease.formerGrant(f.node), declared.Resumable
	f.isUndone, f.failedOver = backups.IsRestoreBetween(record.BeganOn, record.Timeline), record.BeganOn != record.Timeline
	d.nodes.count(last.Node, +1)
	defer d.nodes.count(last.Node, -1)
	return f.run(ctx)
}

// announce writes an event about a job that has failed.
func (d *dispatcher) announce(job queue.Delivery, state jobs.State, attempts []jobs.Attempt) {
	if state != jobs.Failed {
		return
	}
	last := attempts[len(attempts)-1]
	if at, known := d.failedAt.Load(job.Name); known && time.Since(at.(time.Time)) < eventEvery && last.Outcome != jobs.Interrupted {
		return
	}
	d.failedAt.Store(job.Name, time.Now())
	d.journal(cluster.EventJob, d.lease.epoch, fmt.Sprintf("job %d (%s) has failed on %s: %s", job.ID, job.Name, last.Node, last.Detail), nil)
}

func (d *dispatcher) summaries(ctx context.Context) ([]cluster.JobSummary, error) {
	all, err := d.queue.Summaries(ctx)
	for i := range all {
		s := &all[i]
		declared, _ := d.host.Config.Jobs.Find(s.Name)
		s.Where, s.Schedule = string(declared.Where), strings.TrimSpace(declared.Schedule+" "+declared.TimeZone)
		if next, scheduled := d.next.Load(s.Name); scheduled {
			s.Next = next.(time.Time)
		}
	}
	return all, err
}

// stuck says why jobs cannot start or end, or returns "".
func (d *dispatcher) stuck(all []cluster.JobSummary) string {
	var reasons []string // the summaries count such a job as running during each try
	for _, why := range d.whyStuck.Range {
		reasons = append(reasons, why.(string))
	}
	if len(reasons) > 0 {
		return slices.Min(reasons)
	}
	for _, s := range all {
		if s.Waiting == 0 || s.Running > 0 {
			continue
		}
		declared, err := d.host.Config.Jobs.Find(s.Name)
		if err == nil {
			err = d.nodes.check(declared, d.self)
		}
		if err != nil {
			return waitReason(s.Name, err)
		}
	}
	return ""
}

// waitReason is for the node's report, which other nodes read only up to 1 MiB. So it cuts why,
// whose text a runner or the job's user may have chosen.
func waitReason(name string, why error) string {
	return fmt.Sprintf("jobs named %s are waiting: %s", name, logs.Cut(why.Error(), maxReason))
}
