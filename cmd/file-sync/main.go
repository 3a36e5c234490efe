// Command file-sync keeps the application's folders equal on all managers and runners.
package main

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/filesync"
	"github.com/understudy-ha/understudy/node"
)

// drainTimeout is how long a shutdown waits for unsent files. The unit's TimeoutStopSec is longer.
const drainTimeout = 2 * time.Minute

func main() { daemon.Main("file-sync", run) }

func run(ctx context.Context, host *node.Host) error {
	reg, err := host.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	journal := daemon.NewJournal(reg, host.Record.Node, host.Log)
	go journal.Run(ctx)
	options, err := options(host, journal)
	if err != nil {
		return err
	}
	engine, err := filesync.Open(options)
	if err != nil {
		return err
	}
	defer engine.Close()
	group, life := errgroup.WithContext(ctx)
	views := daemon.Views{Host: host, Store: reg.Store}
	group.Go(func() error { return engine.Follow(life, views.WatchOrFail, host.Layout.Files()) })
	group.Go(func() error { return serve(life, host.Layout.FileSyncSocket(), engine) })
	if err := group.Wait(); err != nil {
		return err
	}
	drain, cancel := context.WithTimeout(context.WithoutCancel(ctx), drainTimeout)
	defer cancel()
	if err := engine.Drain(drain); err != nil {
		host.Log.Warn("stopping with unsent files; the active node merges them after the next start", "error", err)
	}
	return nil
}
