package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

// Backups is what the active node does for a standby that takes a backup or runs a restore drill.
type Backups interface {
	// BackupSession opens a stream to pgBackRest on this node.
	BackupSession(ctx context.Context) (io.ReadWriteCloser, error)
	// Checksums describes the tables.
	Checksums(ctx context.Context) ([]backups.Checksums, error)
}

func (b Backend) backups(mux *http.ServeMux) {
	mux.Handle("POST /api/v1/checksums", b.managers(b.activeOnly(func(w http.ResponseWriter, r *http.Request) {
		answer(w, r, func(ctx context.Context, _ struct{}) (any, error) { return b.Backups.Checksums(ctx) })
	})))
	mux.Handle("POST /api/v1/backup-session", b.managers(b.activeOnly(b.backupSession)))
}

func (b Backend) backupSession(w http.ResponseWriter, r *http.Request) {
	session, err := b.Backups.BackupSession(r.Context())
	if err != nil {
		fail(w, Errorf(http.StatusServiceUnavailable, CodeFailed, "%v", err))
		return
	}
	defer session.Close()
	conn, _, err := http.NewResponseController(w).Hijack() // the caller sends nothing before the reply
	if err != nil {
		fail(w, Errorf(http.StatusBadRequest, CodeBadRequest, "%v", err))
		return
	}
	defer conn.Close()
	if _, err := io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: pgbackrest\r\n\r\n"); err == nil {
		b.spliceWhileMember(r, conn, session)
	}
}

// spliceWhileMember is like Splice, but also returns once the caller of r would be refused.
func (b Backend) spliceWhileMember(r *http.Request, conn, session io.ReadWriter) {
	ctx, end := b.whileMember(context.WithoutCancel(r.Context()), r.TLS)
	go func() {
		defer end()
		Splice(conn, session)
	}()
	<-ctx.Done()
}

// Splice copies in both directions until one of them ends. The caller then closes both streams.
func Splice(a, b io.ReadWriter) {
	done := make(chan struct{}, 2)
	pass := func(to io.Writer, from io.Reader) {
		_, _ = io.Copy(to, from) // the programs at both ends notice an early end
		done <- struct{}{}
	}
	go pass(a, b)
	go pass(b, a)
	<-done
}

// BackupSession opens a stream to pgBackRest on the active node.
func (c *Client) BackupSession(ctx context.Context, active cluster.Node) (io.ReadWriteCloser, error) {
	url := "https://" + hostPort(active.Address, active.Ports.API) + "/api/v1/backup-session"
	req, err := http.NewRequestWithContext(expect(ctx, active), http.MethodPost, url, http.NoBody)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Connection", "Upgrade")
	req.Header.Set("Upgrade", "pgbackrest")
	body, err := c.send(req, active.Name)
	if err != nil {
		return nil, err
	}
	session, ok := body.(io.ReadWriteCloser)
	if !ok {
		return nil, errors.Join(fmt.Errorf("%s has not opened a stream", active.Name), body.Close())
	}
	return session, nil
}

// Checksums describes the tables of the active node.
func (c *Client) Checksums(ctx context.Context, active cluster.Node) (all []backups.Checksums, err error) {
	err = c.call(ctx, http.MethodPost, active, "checksums", struct{}{}, &all)
	return all, err
}
