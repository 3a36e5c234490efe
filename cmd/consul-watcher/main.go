// Command consul-watcher monitors this node's connectivity and keeps Consul's leader off the active
// node. It fences the node if the lease expires while handler-runner is frozen or dead.
package main

import (
	"context"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/watcher"
)

func main() { daemon.Main("consul-watcher", run) }

func run(ctx context.Context, host *node.Host) error {
	reg, err := host.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	peers, err := host.Peers()
	if err != nil {
		return err
	}
	o := watcher.Options{
		Node:    host.Record.Node.Name,
		Verdict: host.Layout.Verdict(),
		Members: host.Layout.Members(),
		Views:   daemon.Views{Host: host, Store: reg.Store}, Raft: reg.Raft, Gossip: reg.Gossip, Prober: peers,
		Gateway: watcher.GatewayOf(host.Record.Node),
		Logger:  host.Log,
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return watcher.Run(ctx, o) })
	group.Go(func() error {
		units := host.Units() // the switch retries, and each client keeps its connections
		deadman.Switch(host.Layout.Lease()).Watch(ctx, grace, func(ctx context.Context) error { return fence(ctx, host, units) })
		return nil
	})
	return group.Wait()
}

// grace is how long handler-runner has to react to its expired lease by itself.
const grace = 150 * time.Millisecond

// fence kills PostgreSQL, and stops the leader's units. It logs last, because the disk may hang.
func fence(ctx context.Context, host *node.Host, units node.Units) error {
	if !host.Record.Node.Kind.HasDatabase() {
		return nil
	}
	err := units.Kill(ctx, host.Config.Postgres.Unit, syscall.SIGKILL)
	defer host.Log.Warn("PostgreSQL killed: the lease is over, and handler-runner has not fenced this node", "error", err)
	if err != nil {
		return err
	}
	for _, unit := range host.Config.Services.Leader {
		go func() { // the switch must not wait for a slow unit
			host.Log.Warn("leader unit stopped", "unit", unit, "error", units.Stop(ctx, unit))
		}()
	}
	return nil
}
