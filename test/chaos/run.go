package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/test/rig"
)

// Options configure a run.
type Options struct {
	Cluster      []string // options of the cluster, as NAME=VALUE
	Dir          string   // the cluster's folder; logs are kept next to it
	FirstAddress string
	Bin          string // folder of our binaries; empty: this executable's folder
	Nodes        int
	Seed         int64
	For          time.Duration // no round begins after this
	Only         []string      // a subset of Kinds
	Jobs         int           // how many short jobs a client enqueues; with any, there are no splits
	JSON         bool          // print the report as JSON
	Out          io.Writer
	Progress     io.Writer
}

// recoverTimeout is how long the cluster may take to become healthy after everything is healed.
const recoverTimeout = 120 * time.Second

// ErrViolation means that a run found a broken guarantee.
var ErrViolation = errors.New("the cluster broke a guarantee")

// run is a run in progress.
type run struct {
	Options
	*testCluster
	splits   map[int64]bool // windows in which two partitions may have accepted writes
	exported map[int64]bool // the items of those windows that are in an export
	checked  int64          // the windows below it are checked
	report   Report
	runErr   error // a failure of the test itself, which ended the run early
}

// Run creates a cluster, injects faults, checks what the clients saw, and prints the report. If a
// guarantee was broken, the error wraps ErrViolation and all logs are kept.
func Run(ctx context.Context, o Options) (report Report, err error) {
	if err := o.check(); err != nil {
		return Report{}, err
	}
	r := &run{
		Options: o, splits: map[int64]bool{}, exported: map[int64]bool{},
		report: Report{Seed: o.Seed, At: time.Now().UTC(), Version: node.Version, Nodes: o.Nodes},
	}
	if err := r.up(ctx); err != nil {
		return r.report, err
	}
	defer func() { err = errors.Join(err, r.Down(ctx)) }()
	r.runRounds(ctx)
	r.finish()
	if err := r.publish(ctx); err != nil {
		return r.report, err
	}
	if n := len(r.report.Violations); n > 0 {
		return r.report, fmt.Errorf("%w: %d violations with seed %d; everything is kept in %s", ErrViolation, n, o.Seed, r.report.Logs)
	}
	return r.report, r.runErr
}

func (r *run) printf(format string, args ...any) {
	fmt.Fprintf(r.Progress, "[%7.1fs] %s\n", r.now().Seconds(), fmt.Sprintf(format, args...))
}

func (r *run) up(ctx context.Context) error {
	r.testCluster = &testCluster{have: machine(), history: &history{began: time.Now()}}
	opts := dev.UpOptions{
		Dir: r.Dir, Nodes: r.Nodes, FirstAddress: r.FirstAddress, Bin: r.Bin, Prepare: r.have.prepare,
		Options: append([]string{lateMinority}, r.Cluster...),
	}
	if !r.have.root {
		r.printf("not root: partitions, full disks and the loss of unsynced writes are skipped")
	}
	if !r.have.clock {
		r.printf("no libfaketime: shifted clocks are skipped")
	}
	r.printf("seed %d: creating a cluster of %d nodes in %s", r.Seed, r.Nodes, r.Dir)
	made, err := rig.Up(ctx, opts)
	if err != nil {
		return err
	}
	r.Rig = made
	return nil
}

// runRounds runs rounds until the time is up, a guarantee is broken, or an error occurs.
func (r *run) runRounds(ctx context.Context) {
	status, err := r.waitHealthy(ctx)
	if err == nil && r.have.root { // dev mode installs without fsync
		err = r.OnAll(func(n dev.NodeInfo) error { return disksOf(n.Root).sync() })
	}
	if err == nil {
		r.work, err = newWorkload(ctx, r.history, r.Seed, r.Rig)
	}
	if err != nil {
		r.runErr = err
		return
	}
	working, stop := context.WithCancel(ctx)
	done := make(chan error, 3)
	go func() { r.upload(working); done <- nil }()
	go func() { r.work.run(working); done <- nil }()
	go func() { done <- r.watch(working) }()
	defer func() {
		stop()
		r.runErr = errors.Join(r.runErr, <-done, <-done, <-done)
	}()
	r.printf("up; %s is active", status.Active)
	random := rand.New(rand.NewPCG(uint64(r.Seed), 0))
	if err := waitForTrigger(ctx, triggerTimeout, "the first read of the elected key", func() bool { return r.newest().Node != "" }); err != nil {
		r.runErr = err
		return
	}
	checkJobs, err := r.startJobs(working)
	if r.runErr = err; err != nil {
		return
	}
	specs := weightedFaults(r.have, r.kinds())
	// The time for creating the cluster does not count.
	end := time.Now().Add(r.For)
	for number := 1; time.Now().Before(end) && len(r.report.Violations) == 0; number++ {
		if err := r.round(ctx, number, draw(random, specs, r.have)); err != nil {
			r.runErr = fmt.Errorf("round %d: %w", number, err)
			return
		}
	}
	if len(r.report.Violations) == 0 {
		r.runErr = checkJobs()
	}
}

// kinds returns the faults of the run. A split may discard the majority's commits, and with them
// its jobs.
func (o Options) kinds() []string {
	return slices.DeleteFunc(slices.Clone(o.Only), func(kind string) bool { return o.Jobs > 0 && kind == string(Split) })
}

// round injects a few faults, heals them, waits for the cluster to recover, and checks the history.
func (r *run) round(ctx context.Context, number int, steps []Step) error {
	began, from := r.now(), r.len()
	if steps[0].Kind == Split {
		defer r.markSplit(r.checked)
	}
	for _, s := range steps {
		if err := r.step(ctx, number, s); err != nil {
			return err
		}
	}
	if err := r.heal(ctx); err != nil {
		return err
	}
	healed := r.now()
	status, err := r.waitHealthy(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if err != nil {
		r.addViolations(number, Violation{Kind: "not recovered", Message: fmt.Sprintf("%s after everything was healed: %v", recoverTimeout, err)})
		return nil
	}
	recovered := r.now()
	if err := r.verify(ctx, number, status, steps[0]); err != nil {
		return err
	}
	longest := outage(r.since(from), began, r.now())
	r.report.Rounds = append(r.report.Rounds, Round{Number: number, RecoveredMs: (recovered - healed).Milliseconds(), OutageMs: longest.Milliseconds()})
	r.printf("round %d: recovered after %.1f s, %s is active, epoch %d; the longest outage was %.2f s; %d operations",
		number, (recovered - healed).Seconds(), status.Active, status.Epoch, longest.Seconds(), r.len())
	return nil
}

// step injects one fault. A missed trigger is not an error.
func (r *run) step(ctx context.Context, number int, s Step) error {
	node := r.choose(s)
	f := Fault{Round: number, Kind: string(s.Kind), What: fmt.Sprintf("%s %s", node, s.detail()), Began: r.now()}
	r.printf("round %d: %s on %s (%s) %s", number, s.Kind, node, s.Role, s.detail())
	err := injectors()[s.Kind](ctx, r.testCluster, s, node)
	f.Ended = r.now()
	switch {
	case errors.Is(err, errMissed):
		f.Missed = err.Error()
		r.printf("round %d: missed: %v", number, err)
	case err != nil:
		return fmt.Errorf("%s on %s: %w", s.Kind, node, err)
	}
	r.report.Schedule = append(r.report.Schedule, f)
	return wait.Sleep(ctx, s.Gap)
}

// waitHealthy waits until the cluster is healthy.
func (r *run) waitHealthy(ctx context.Context) (rig.Status, error) {
	within, cancel := context.WithTimeout(ctx, recoverTimeout)
	defer cancel()
	return r.WaitHealthy(within, 0)
}

// verify checks a round's data on every node.
func (r *run) verify(ctx context.Context, number int, status rig.Status, step Step) error {
	first := r.checked
	next, err := r.work.nextWindow(ctx)
	if err != nil {
		return err
	}
	r.checked = next
	keys := keysOf(inWindows(r.all(), first, next))
	limited, cancel := context.WithTimeout(ctx, recoverTimeout)
	defer cancel()
	active, others := r.SplitTargets(status.Active)
	held, reads, err := contents(limited, r.history, next, keys, active, others)
	if err == nil && Equal(held, keys) != nil { // an abandoned transaction may just have committed
		held, reads, err = contents(limited, r.history, next, keys, active, others)
	}
	if err != nil {
		return err
	}
	all := r.all()
	if step.Kind != Split {
		r.addViolations(number, Linearizable(append(inWindows(all, first, next), reads...))...)
	} else if err := r.endSplit(ctx, step, inWindows(all, first, next)); err != nil {
		return err
	}
	all = inWindows(all, 0, next)
	for _, c := range held {
		r.addViolations(number, Complete(all, c, r.exported)...)
	}
	r.addViolations(number, Equal(held, keys)...)
	if lost := r.checkUploads(limited, status.Active); ctx.Err() == nil {
		r.addViolations(number, lost...)
	}
	return ctx.Err()
}

// markSplit records the windows of a split's round: the checked ones from first on, or all
// remaining ones if the round has ended the run.
func (r *run) markSplit(first int64) {
	end := r.checked
	if end == first {
		end = r.work.window.Load() + 2 // the clients need a moment to stop
	}
	for window := first; window < end; window++ {
		r.splits[window] = true
	}
}

// endSplit records which of a split's operations are in an export, and stops minorities from
// serving.
func (r *run) endSplit(ctx context.Context, s Step, ops []Op) error {
	exported, err := r.exportedItems()
	if err != nil {
		return err
	}
	for _, o := range ops {
		// Earlier commits are at risk only if a lagging standby is cut off and its partition wins.
		atRisk := o.Return > r.splitAt || s.Role == OnStandby
		if o.acknowledged() && atRisk && exported[o.Arg] {
			r.exported[o.Arg] = true
		}
	}
	return r.setOption(ctx, lateMinority)
}

// keysOf returns the registers of a history.
func keysOf(ops []Op) []string {
	var keys []string
	for _, o := range ops {
		if o.Action != Append {
			keys = append(keys, o.Key)
		}
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// addViolations records and prints violations.
func (r *run) addViolations(number int, list ...Violation) {
	for _, v := range list {
		v.Round = number
		r.report.Violations = append(r.report.Violations, v)
		r.printf("VIOLATION: %s: %s", v.Kind, v.Message)
	}
}

// finish runs the checks that span the whole run, and fills in the report.
func (r *run) finish() {
	ops, reads := r.all(), r.allElectedReads()
	last := 0
	if n := len(r.report.Rounds); n > 0 {
		last = r.report.Rounds[n-1].Number
	}
	r.addViolations(last, Register(reads)...)
	two, found := TwoWriters(slices.DeleteFunc(slices.Clone(ops), func(o Op) bool { return r.splits[o.Window] }))
	r.addViolations(last, found...)
	r.report.TwoWritersMs = float64(two.Microseconds()) / 1000
	r.report.Seconds = r.now().Seconds()
	r.report.Uploads, r.report.Exported = len(r.uploads), len(r.exported)
	r.report.count(ops, reads)
}

// publish prints the report. It first saves the logs if the run has failed.
func (r *run) publish(ctx context.Context) error {
	if len(r.report.Violations) > 0 || r.runErr != nil && ctx.Err() == nil {
		r.report.Logs = filepath.Clean(r.Rig.Dir) + fmt.Sprintf("-seed%d-%s", r.Seed, r.report.At.Format("150405"))
		if err := r.saveLogs(context.WithoutCancel(ctx), r.report.Logs); err != nil {
			r.printf("could not save all logs: %v", err)
		}
	}
	if r.JSON {
		return r.report.json(r.Out)
	}
	r.report.print(r.Out)
	return nil
}

func (o Options) check() error {
	switch {
	case o.For <= 0:
		return fmt.Errorf("%w: --minutes must be more than 0", dev.ErrUsage)
	case o.Nodes < 3:
		return fmt.Errorf("%w: --nodes %d: at least 3, so that one may fail", dev.ErrUsage, o.Nodes)
	case len(weightedFaults(machine(), o.kinds())) == 0:
		return fmt.Errorf("%w: --only %s: no selected fault is possible on this machine", dev.ErrUsage, strings.Join(o.Only, ","))
	}
	for _, kind := range o.Only {
		if !slices.Contains(Kinds(), kind) {
			return fmt.Errorf("%w: --only %s: choose from %s", dev.ErrUsage, kind, strings.Join(Kinds(), ", "))
		}
	}
	return nil
}
