package pgrepl

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// pool keeps idle connections, so that an observation every 500 ms does not fork a backend. It does
// not limit open connections, because a hung call must not block other calls.
type pool struct {
	connect func(context.Context) (*pgx.Conn, error)

	mu   sync.Mutex
	idle []*pgx.Conn
}

// maxIdle is the number of idle connections to keep.
const maxIdle = 2

// get returns an idle connection or opens a new one.
func (p *pool) get(ctx context.Context) (*pgx.Conn, error) {
	p.mu.Lock()
	if n := len(p.idle); n > 0 {
		c := p.idle[n-1]
		p.idle = p.idle[:n-1]
		p.mu.Unlock()
		return c, nil
	}
	p.mu.Unlock()
	return p.connect(ctx)
}

// put returns a connection to the pool, unless it is closed or busy. A connection that dies while
// idle fails its next use and is dropped then.
func (p *pool) put(c *pgx.Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.IsClosed() || c.PgConn().IsBusy() || c.PgConn().TxStatus() != 'I' || len(p.idle) >= maxIdle {
		go discard(c)
		return
	}
	p.idle = append(p.idle, c)
}

// drain closes the idle connections.
func (p *pool) drain() {
	p.mu.Lock()
	idle := p.idle
	p.idle = nil
	p.mu.Unlock()
	for _, c := range idle {
		discard(c)
	}
}

func discard(c *pgx.Conn) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	c.Close(ctx)
}

// with runs f on a connection. If the connection turns out to be dead, the server may have
// restarted, so with runs f once more on a new one. It does the same if the session has lost its
// role.
func (p *pool) with(ctx context.Context, f func(*pgx.Conn) error) error {
	c, err := p.get(ctx)
	if err != nil {
		return err
	}
	err = f(c)
	if err != nil && (c.IsClosed() || hasLostRole(err)) && ctx.Err() == nil {
		discard(c)
		p.drain()
		if c, err = p.connect(ctx); err != nil {
			return err
		}
		err = f(c)
	}
	p.put(c)
	return err
}

// hasLostRole reports whether a session is no superuser. The script of pg_dumpall --clean drops our
// role and creates it again, and only new sessions get the new one.
func hasLostRole(err error) bool { return hasState(err, insufficientPrivilege) }

// SQLSTATE codes.
const (
	invalidAuthorization  = "28000"
	conflictWithRecovery  = "40001"
	insufficientPrivilege = "42501"
	outOfMemory           = "53200" // also that of the lock table
	tooManyConnections    = "53300"
)

// hasState reports whether err is an error of the server with one of these SQLSTATE codes.
func hasState(err error, codes ...string) bool {
	refused, ok := errors.AsType[*pgconn.PgError](err)
	return ok && slices.Contains(codes, refused.Code)
}
