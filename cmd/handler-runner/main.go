// Command handler-runner makes this node active or standby, as the cluster decides. It also serves
// /status and the API.
package main

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/membership/discovery"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/deadman"
)

func main() { daemon.Main("handler-runner", run) }

func run(ctx context.Context, host *node.Host) error {
	if host.Record.Removed {
		return serveRemoved(ctx, host)
	}
	if err := host.SaveFence(); err != nil { // before the dead man's switch is armed
		host.Log.Error("units to fence not saved; consul-watcher may fail to fence this node", "error", err)
	}
	if err := deadman.Switch(host.Layout.Deadman()).Reserve(); err != nil {
		host.Log.Error("no file for the dead man's switch; consul-watcher may fail to fence this node", "error", err)
	}
	a, err := open(host)
	if err != nil {
		return err
	}
	handler, err := handlerrunner.New(a.options())
	if err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return handler.Run(ctx) })
	group.Go(func() error { return a.journal.Run(ctx) })
	group.Go(func() error { return a.serve(ctx, handler) })
	group.Go(func() error { a.renewConsulConfig(); return nil })
	if a.self.Kind.RunsApplication() {
		group.Go(func() error { return a.announcer(handler).run(ctx) })
		group.Go(func() error { return a.syncConfig(ctx, handler) })
	}
	if a.self.Kind == cluster.Manager {
		group.Go(func() error { return a.claimAddress(ctx, handler) })
		group.Go(func() error { return a.applySettings(ctx, handler) })
		group.Go(func() error { return a.refreshRules(ctx) })
		group.Go(func() error { return a.watchLogins(ctx) })
		group.Go(func() error { return a.allowManagers(ctx, handler.View, a.pg.AllowManagers) })
		group.Go(func() error { return a.endBootWait(ctx, handler) })
		group.Go(func() error { return discovery.Answer(ctx, a.self.Address, a.self.Ports.API, host.Log) })
	}
	group.Go(func() error { return a.watchShutdown(ctx, handler) })
	group.Go(func() error { return certificates{a, handler}.renewWhenDue(ctx) })
	group.Go(func() error { return a.watchNodeID(ctx) })
	group.Go(func() error { return a.noticeVerdicts(ctx, handler.Wake) })
	return group.Wait()
}
