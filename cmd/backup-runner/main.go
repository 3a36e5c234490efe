// Command backup-runner archives WAL, takes the backups and runs the restore drills.
package main

import (
	"context"
	"os"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/node"
)

func main() {
	if socket := os.Getenv(backup.TunnelVariable); socket != "" {
		daemon.ExitOnError("backup-runner", backup.Tunnel(socket, os.Args[len(os.Args)-1]))
		return
	}
	daemon.ExitOnError("backup-runner", command.ForbidCoreDumps()) // before it reads the node's key
	daemon.Main("backup-runner", run)
}

func run(ctx context.Context, host *node.Host) error {
	if !host.Record.Node.Kind.HasDatabase() {
		<-ctx.Done()
		return nil
	}
	if err := host.CheckPostgresManaged(); err != nil {
		return err
	}
	reg, err := host.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	journal := daemon.NewJournal(reg, host.Record.Node, host.Log)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return journal.Run(ctx) })
	group.Go(func() error { return backup.Run(ctx, host, reg, journal.Write) })
	return group.Wait()
}
