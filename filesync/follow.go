package filesync

import (
	"context"
	"os"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/statefile"
)

// Watch calls changed with the cluster's current state and with every new one, and failed whenever
// the state cannot be read. It returns when ctx ends.
type Watch func(ctx context.Context, changed func(cluster.View), failed func(error)) error

// The shortest and the longest time between two reports.
const (
	minReportInterval = 200 * time.Millisecond
	maxReportInterval = 2 * time.Second
)

// Follow passes the views from Consul to the engine, writes the engine's report to a file, and
// records its events. It returns nil when ctx ends.
func (e *Engine) Follow(ctx context.Context, watch Watch, reportFile string) error {
	group, running := errgroup.WithContext(ctx)
	group.Go(func() error { return watch(running, e.SetView, func(error) { e.SetView(cluster.View{}) }) })
	defer os.Remove(reportFile)
	for running.Err() == nil {
		changed := e.changed.next()
		report, conditions := e.report()
		// A large backlog is slow to count.
		rest := min(max(minReportInterval, 30*time.Since(report.At)), maxReportInterval)
		e.role.save()
		e.events.update(report, conditions)
		if err := statefile.WriteMode(reportFile, report, 0o640); err != nil {
			e.opts.Logger.Error("cannot write the report", "error", err)
		}
		_ = wait.Sleep(running, rest)
		_ = wait.SleepOrWake(running, maxReportInterval-rest, changed)
	}
	if err := group.Wait(); ctx.Err() == nil {
		return err
	}
	return nil
}
