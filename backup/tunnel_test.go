package backup

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl/helper"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// serveSessions gives the node a postgres-helper, and an API that leads to it. The API passes what
// a caller sends through filter.
func (n *activeNode) serveSessions(t *testing.T, filter func(io.Reader) io.Reader) {
	t.Helper()
	socket := filepath.Join(pgtest.Dir(t), "helper")
	l, err := net.Listen("unix", socket)
	must(t, err)
	sessions := pgbackrest.Sessions{User: n.repo.user, Local: n.repo.Database.Local}
	served := make(chan error)
	go func() {
		served <- (&helper.Server{Log: n.host.Log, BackupSession: sessions.Serve}).Serve(t.Context(), l)
	}()
	t.Cleanup(func() { must(t, <-served) })

	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		session, err := helper.NewClient(socket).BackupSession(t.Context())
		if err != nil {
			return
		}
		defer session.Close()
		conn, _, _ := http.NewResponseController(w).Hijack()
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: pgbackrest\r\n\r\n")
		go func() { _, _ = io.Copy(session, filter(conn)) }()
		_, _ = io.Copy(conn, session)
	}))
	t.Cleanup(server.Close)
	n.peers = api.NewMemberClient("127.0.0.1", func(string) *tls.Config { return &tls.Config{InsecureSkipVerify: true} })
	n.task.view.Nodes["a"] = cluster.Node{Name: "a", Kind: cluster.Manager, Address: "127.0.0.1",
		Key:   cluster.KeyID(server.Certificate().RawSubjectPublicKeyInfo),
		Ports: cluster.Ports{API: server.Listener.Addr().(*net.TCPAddr).Port}}
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

// A standby freezes once its session has pgBackRest's lock on the active node. The session stays
// open, and the active node takes the task.
func TestFrozenStandbyDoesNotBlockTheNextBackup(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.234")
	running, freeze := context.WithCancel(t.Context())
	defer freeze()
	locks := filepath.Join(n.db.SocketDir, "pgbackrest", "*.lock")
	n.serveSessions(t, func(caller io.Reader) io.Reader {
		return readerFunc(func(p []byte) (int, error) {
			size, err := caller.Read(p)
			if held, _ := filepath.Glob(locks); len(held) > 0 && running.Err() == nil {
				freeze()
				return 0, io.EOF // the session gets nothing more
			}
			return size, err
		})
	})

	standby, primary := *n.repo.Database, &pgbackrest.Primary{Name: "a", DataDir: n.db.DataDir}
	standby.Local.SocketDir = pgtest.Dir(t) // for locks of its own
	n.db.Own(t, standby.Local.SocketDir)
	closeTunnel, err := n.openTunnel(t.Context(), n.repo.user, n.task.active(), primary)
	must(t, err)
	defer closeTunnel()
	program, err := os.ReadFile(primary.Tunnel)
	must(t, err)
	primary.Tunnel = filepath.Join(pgtest.Dir(t), "tunnel") // where PostgreSQL's user can run it
	must(t, os.WriteFile(primary.Tunnel, program, 0o755))
	if err := standby.Backup(running, true, "b", primary, func(string) {}); running.Err() == nil {
		t.Fatalf("the session has taken no lock: %v", err)
	}

	go n.serveWAL(t.Context())
	must(t, n.repo.Database.Push(t.Context(), n.pg.Backups.WALFile("00000002.history")))
	_, err = n.backUpDatabase(t.Context(), n.repo, Contents{}, n.task)
	must(t, err)
}
