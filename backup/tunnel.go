package backup

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/command"
)

// For a backup on a standby, pgBackRest starts a second process on the primary's host. It would use
// ssh for that. It gets this program instead, which reaches the primary over the cluster's API:
//
//	pgBackRest → Tunnel → socket → backup-runner → HTTPS →
//	handler-runner → postgres-helper → pgBackRest
//
// Tunnel cannot call the API itself, because PostgreSQL's user cannot read the node's key.

// TunnelVariable names the socket. If it is set, the program must only call Tunnel.
const TunnelVariable = "UNDERSTUDY_BACKUP_TUNNEL"

// Tunnel sends a command to the socket, and connects standard input and output to it.
func Tunnel(socket, command string) error {
	conn, err := net.Dial("unix", socket)
	if err != nil {
		return err
	}
	defer conn.Close()
	if _, err := io.WriteString(conn, command+"\n"); err != nil {
		return err
	}
	api.Splice(conn, struct {
		io.Reader
		io.Writer
	}{os.Stdin, os.Stdout})
	return nil
}

// beginBackup has the active node end the sessions of former backups, and returns its data
// directory. That comes from the node itself, because a witness can forge whatever is in Consul.
func (r *runner) beginBackup(ctx context.Context, active cluster.Node) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	session, err := r.peers.BackupSession(ctx, active)
	if err != nil {
		return "", err
	}
	defer session.Close()
	defer context.AfterFunc(ctx, func() { session.Close() })()
	return pgbackrest.Begin(session)
}

// openTunnel serves the socket, and enters the program in primary.
func (r *runner) openTunnel(ctx context.Context, user command.Runner, active cluster.Node, primary *pgbackrest.Primary) (closeTunnel func(), err error) {
	if primary.Tunnel, err = os.Executable(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "understudy-tunnel-")
	if err != nil {
		return nil, err
	}
	socket := filepath.Join(dir, "socket")
	l, err := net.Listen("unix", socket)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	primary.Env = []string{TunnelVariable + "=" + socket}
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go r.forward(ctx, conn, active)
		}
	}()
	closeTunnel = func() { _ = errors.Join(l.Close(), os.RemoveAll(dir)) }
	if err := errors.Join(user.Own(socket), user.Own(dir)); err != nil {
		closeTunnel()
		return nil, err
	}
	return closeTunnel, nil
}

func (r *runner) forward(ctx context.Context, conn net.Conn, active cluster.Node) {
	defer conn.Close()
	session, err := r.peers.BackupSession(ctx, active)
	if err != nil {
		r.host.Log.Warn("pgBackRest cannot reach the active node", "error", err)
		return
	}
	defer session.Close()
	api.Splice(conn, session)
}
