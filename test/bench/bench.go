// Package bench measures a cluster on this machine: the outages that clients see, the cost of the
// idle daemons, and PostgreSQL's throughput with and without understudy.
package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/test/rig"
)

// Options select what to measure, and where.
type Options struct {
	Dir          string
	FirstAddress string
	Bin          string // folder of our binaries; empty: this executable's folder
	Runs         int
	Witness      bool          // two managers and a witness, instead of three managers
	Cluster      []string      // options of the cluster, as NAME=VALUE
	Only         []string      // a subset of Parts; empty: all, except those that need much disk
	ThawAfter    time.Duration // how long a frozen node stays frozen
	JSON         string        // file; "-" for Out; empty: none
	Out          io.Writer
	Progress     io.Writer
}

// The parts of the benchmark that are not in faults.
const (
	partMinority = "minority"
	partIdle     = "idle"
	partPgbench  = "pgbench"
	partFiles    = "files"
	partBackups  = "backups"
	partJobs     = "jobs"
	partRestore  = "restore-10gb"
)

// Parts lists what can be measured.
func Parts() []string {
	var names []string
	for _, f := range faults {
		names = append(names, f.Name)
	}
	names = append(names, partMinority, partIdle, partPgbench, partBackups, partJobs, partFiles, partRestore)
	for _, d := range databases {
		names = append(names, d.part)
	}
	return names
}

// bench is a benchmark in progress.
type bench struct {
	Options
	began    time.Time
	rig      *rig.Rig
	report   Report
	watchers int64 // number of per-node writers created so far
}

// Run runs the benchmark and prints the results, even partial ones. It always takes the cluster
// down. Lost data is an error, but a missed speed target is not.
func Run(ctx context.Context, o Options) (err error) {
	if err := o.check(); err != nil {
		return err
	}
	b := &bench{Options: o, began: time.Now()}
	b.report = Report{At: b.began.UTC(), Machine: machine(), Runs: o.Runs}
	b.printf("creating a cluster of three nodes in %s", o.Dir)
	b.rig, err = rig.Up(ctx, dev.UpOptions{Dir: o.Dir, FirstAddress: o.FirstAddress, Bin: o.Bin, Options: o.Cluster, Witness: o.Witness})
	if err != nil {
		return err
	}
	b.report.MadeMs = time.Since(b.began).Milliseconds()
	defer func() { err = errors.Join(err, b.rig.Down(ctx)) }()
	measured := b.measure(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return errors.Join(measured, b.publish())
}

func (b *bench) printf(format string, args ...any) {
	fmt.Fprintf(b.Progress, "[%6.1fs] %s\n", time.Since(b.began).Seconds(), fmt.Sprintf(format, args...))
}

func (b *bench) selected(part string) bool {
	if len(b.Only) > 0 {
		return slices.Contains(b.Only, part)
	}
	if b.Witness { // the other parts need two standbys
		return slices.Contains(machineLosses, part)
	}
	return part != partRestore && !slices.ContainsFunc(databases, func(d database) bool { return d.part == part })
}

func (b *bench) measure(ctx context.Context) error {
	status, err := b.waitHealthy(ctx, 0)
	if err != nil {
		return err
	}
	if err := b.outages(ctx, status); err != nil {
		return err
	}
	if b.selected(partMinority) {
		err := b.minority(ctx)
		if errors.Is(err, dev.ErrCannotCut) && len(b.Only) == 0 {
			b.printf("skipping the minority: %v", err)
		} else if err != nil {
			return fmt.Errorf("measure the minority: %w", err)
		}
	}
	if b.selected(partIdle) {
		if err := b.idle(ctx); err != nil {
			return fmt.Errorf("measure the idle daemons: %w", err)
		}
	}
	if b.selected(partPgbench) {
		if err := b.pgbench(ctx); err != nil {
			return fmt.Errorf("measure pgbench: %w", err)
		}
	}
	if b.selected(partBackups) {
		if err := b.backups(ctx); err != nil {
			return fmt.Errorf("measure the cost of backups: %w", err)
		}
	}
	if b.selected(partRestore) {
		if err := b.restore(ctx); err != nil {
			return fmt.Errorf("measure a restore: %w", err)
		}
	}
	if err := b.rejoins(ctx); err != nil {
		return fmt.Errorf("measure the return of a crashed node: %w", err)
	}
	if b.selected(partJobs) {
		if err := b.jobs(ctx); err != nil {
			return fmt.Errorf("measure jobs: %w", err)
		}
	}
	if b.selected(partFiles) { // last, because it leaves a large folder behind
		if err := b.files(ctx); err != nil {
			return fmt.Errorf("measure files: %w", err)
		}
	}
	return nil
}

// recoverTimeout is how long the cluster may take to become healthy again.
const recoverTimeout = 60 * time.Second

func (b *bench) waitHealthy(ctx context.Context, after cluster.Epoch) (rig.Status, error) {
	return b.waitHealthyWithin(ctx, recoverTimeout, after)
}

func (b *bench) waitHealthyWithin(ctx context.Context, d time.Duration, after cluster.Epoch) (rig.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	return b.rig.WaitHealthy(ctx, after)
}

func (o Options) check() error {
	if o.Runs < 1 {
		return fmt.Errorf("%w: --runs %d: must be at least 1", dev.ErrUsage, o.Runs)
	}
	if o.ThawAfter < 0 {
		return fmt.Errorf("%w: --thaw-after %s: must not be negative", dev.ErrUsage, o.ThawAfter)
	}
	for _, p := range o.Only {
		if !slices.Contains(Parts(), p) {
			return fmt.Errorf("%w: --only %s: choose from %s", dev.ErrUsage, p, strings.Join(Parts(), ", "))
		}
		if o.Witness && !slices.Contains(machineLosses, p) {
			return fmt.Errorf("%w: --only %s: with --witness, choose from %s", dev.ErrUsage, p, strings.Join(machineLosses, ", "))
		}
	}
	return nil
}
