// Command postgres-helper runs as PostgreSQL's system user. It performs the operations that need
// that user for the other daemons of this node.
package main

import (
	"context"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/helper"
	"github.com/understudy-ha/understudy/services"
)

func main() { daemon.Main("postgres-helper", run) }

// updateTimeout bounds how long a hung server can delay the start.
const updateTimeout = 10 * time.Second

func run(ctx context.Context, host *node.Host) error {
	if !host.Record.Node.Kind.HasDatabase() {
		<-ctx.Done()
		return nil
	}
	if err := host.CheckPostgresManaged(); err != nil {
		return err
	}
	pg, err := host.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	updating, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	if err := pg.Settings.UpdateStatic(updating); err != nil {
		host.Log.Error("PostgreSQL keeps its old settings; check postgres.parameters in understudy.yaml", "error", err)
	}
	l, err := services.Listen(host.Layout.Helper())
	if err != nil {
		return err
	}
	user, err := command.As(host.Config.Postgres.User)
	if err != nil {
		return err
	}
	local := pgbackrest.Server{DataDir: pg.DataDir, SocketDir: pg.SocketDir, Port: pg.Port, Role: pgrepl.AdminRole}
	s := helper.Server{Postgres: pg, Divergence: host.Layout.Divergence(), Log: host.Log,
		StartFiles:    []string{host.Layout.Config, host.Layout.Membership()},
		BackupSession: (&pgbackrest.Sessions{User: user, Local: local}).Serve}
	guard := addressGuard{
		lacksAddress: func() bool { return node.LacksAddress(host.Record.Node.Address) },
		observe:      pg.Monitor.Observe, detach: pg.Replication.Detach, log: host.Log,
	}
	ctx, stop := context.WithCancel(ctx)
	var guarding sync.WaitGroup
	defer guarding.Wait()
	defer stop()
	guarding.Go(func() { guard.run(ctx) })
	return s.Serve(ctx, l)
}
