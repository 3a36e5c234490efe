// Command postgres-helper runs as PostgreSQL's system user. It performs the operations that need
// that user for the other daemons of this node.
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"syscall"

	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl/helper"
	"github.com/understudy-ha/understudy/services"
)

func main() { daemon.Main("postgres-helper", run) }

func run(ctx context.Context, host *node.Host) error {
	if !host.Record.Node.Kind.HasDatabase() {
		<-ctx.Done()
		return nil
	}
	pg, err := host.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	l, err := listen(host.Layout.Helper())
	if err != nil {
		return err
	}
	s := helper.Server{Postgres: pg, Divergence: host.Layout.Divergence(), Log: host.Log}
	return s.Serve(ctx, l)
}

// listen returns the socket that systemd created for the user understudy. In dev mode all daemons
// run as one user, and listen creates the socket.
func listen(socket string) (net.Listener, error) {
	if given, err := services.ActivatedListener(); given != nil || err != nil {
		return given, err
	}
	if err := os.Remove(socket); err != nil && !os.IsNotExist(err) {
		return nil, fmt.Errorf("create the socket: %w", err)
	}
	defer syscall.Umask(syscall.Umask(0o177))
	return net.Listen("unix", socket)
}
