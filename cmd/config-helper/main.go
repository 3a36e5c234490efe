// Command config-helper reads and replaces the files that understudy.yaml lists under config:. It
// has no network, and works only for handler-runner.
package main

import (
	"context"
	"syscall"

	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/services"
)

func main() { daemon.Main("config-helper", run) }

func run(ctx context.Context, host *node.Host) error {
	store, err := configsync.Open(host.Layout, host.Record.Node.Name, host.EtcPaths(), configsync.SettleTime)
	if err != nil {
		return err
	}
	if err := store.ForgetUnlisted(); err != nil {
		return err
	}
	syscall.Umask(0o077) // as its unit does, which dev mode lacks
	l, err := services.Listen(host.Layout.ConfigHelper())
	if err != nil {
		return err
	}
	return configsync.Serve(ctx, l, store)
}
