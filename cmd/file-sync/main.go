// Command file-sync keeps the application's folders equal on all members.
package main

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/filesync"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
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
	journal := daemon.NewJournal(reg, host.Record.Node.Name, host.Log)
	go journal.Run(ctx)
	for ctx.Err() == nil {
		if err := sync(ctx, host, reg, journal); err != nil {
			return err
		}
	}
	return nil
}

// sync runs an engine until ctx ends, or until the node has a new certificate or trusts other CAs.
func sync(ctx context.Context, host *node.Host, reg *registry.Client, journal *daemon.Journal) error {
	cas, err := host.Certs.CA()
	if err != nil {
		return err
	}
	options, err := options(host, journal)
	if err != nil {
		return err
	}
	engine, err := filesync.Open(options)
	if err != nil {
		return err
	}
	defer engine.Close()
	life, cancel := context.WithCancel(ctx)
	defer cancel()
	group, life := errgroup.WithContext(life)
	group.Go(func() error { return engine.Follow(life, reg, host.Layout.Files()) })
	group.Go(func() error { return serve(life, host.Layout.FileSyncSocket(), engine) })
	go announce(life, host, reg)
	awaitOther(life, host.Certs, options.Certificate.Certificate[0], cas)
	cancel()
	if err := group.Wait(); err != nil {
		return err
	}
	if ctx.Err() == nil {
		host.Log.Info("this node has a new certificate, or trusts other CAs")
		return nil
	}
	drain, cancel := context.WithTimeout(context.WithoutCancel(ctx), drainTimeout)
	defer cancel()
	if err := engine.Drain(drain); err != nil {
		host.Log.Warn("stopping with unsent files; the active node merges them after the next start", "error", err)
	}
	return nil
}
