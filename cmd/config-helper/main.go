// Command config-helper reads and replaces the files that understudy.yaml lists under config:. It
// has no network, and works only for handler-runner.
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"syscall"

	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/node"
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
	socket := host.Layout.ConfigHelper()
	if err := os.Remove(socket); err != nil && !os.IsNotExist(err) {
		return fmt.Errorf("create the socket: %w", err)
	}
	syscall.Umask(0o077) // only this user may connect
	l, err := net.Listen("unix", socket)
	if err != nil {
		return fmt.Errorf("create the socket: %w", err)
	}
	return configsync.Serve(ctx, l, store)
}
