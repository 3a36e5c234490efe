package pgrepl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// sessions opens and pools understudy's own connections to the local server.
type sessions struct {
	cfg  *Config
	data *DataDir

	pool  pool // admin connections over the socket
	check pool // the same, for Monitor.Query alone
	ident pool // replication connections, for IDENTIFY_SYSTEM

	spareLogin chan struct{} // holds a value while a login of connectSpare is under way
}

// ownApp is the application_name of our sessions. It is not a valid node name, so our own
// walsenders never count as standbys.
const ownApp = "understudy admin"

// connectTimeout guards against a server that accepts a connection and then hangs.
const connectTimeout = 5 * time.Second

// connect opens an admin session over the local socket. Its commits do not wait for standbys, which
// may not be connected yet.
func (s *sessions) connect(ctx context.Context) (*pgx.Conn, error) {
	return s.connectTo(ctx, s.cfg.SocketDir, "postgres")
}

// connectEvenIfFull is like connect, but opens a spare session if clients use all connections.
func (s *sessions) connectEvenIfFull(ctx context.Context) (*pgx.Conn, error) {
	c, err := s.connect(ctx)
	if isFull(err) {
		return s.connectSpare(ctx)
	}
	return c, err
}

// connectTo is like connect, for a given socket folder and database.
func (s *sessions) connectTo(ctx context.Context, dir, database string) (*pgx.Conn, error) {
	return s.dial(ctx, dir, database, map[string]string{"synchronous_commit": "local"})
}

func (s *sessions) connectReplication(ctx context.Context) (*pgx.Conn, error) {
	return s.dialSender(ctx, connectTimeout, map[string]string{"replication": "database"})
}

// dialSender opens a replication connection. If none is free, it takes that of an unfinished login.
// An election needs one, and anybody can hold them all by not sending a password.
func (s *sessions) dialSender(ctx context.Context, timeout time.Duration, params map[string]string) (*pgx.Conn, error) {
	c, err := s.dialWithin(ctx, timeout, s.cfg.SocketDir, "postgres", params)
	if !isFull(err) {
		return c, err
	}
	s.data.endSenderLogins(ctx) // finds none if another caller was faster
	return s.dialWithin(ctx, timeout, s.cfg.SocketDir, "postgres", params)
}

// connectSpare opens an admin session as a replication connection, which max_connections does not
// count. It has only the simple protocol, for which pgx needs UTF8. Close it after use: standbys
// need max_wal_senders, and a walsender still answers after a shutdown has begun.
//
// A login that waits for a lock on a catalog keeps its walsender, even if the client has left. So
// only one runs at a time, and it outlasts its caller.
func (s *sessions) connectSpare(ctx context.Context) (*pgx.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	type login struct {
		c   *pgx.Conn
		err error
	}
	done := make(chan login)
	select {
	case s.spareLogin <- struct{}{}:
	case <-ctx.Done():
		return nil, classify(ctx.Err())
	}
	go func() {
		c, err := s.dialSender(context.WithoutCancel(ctx), 0,
			map[string]string{"replication": "database", "synchronous_commit": "local", "client_encoding": "UTF8"})
		<-s.spareLogin
		select {
		case done <- login{c, err}:
		case <-ctx.Done():
			if err == nil {
				discard(c)
			}
		}
	}()
	select {
	case l := <-done:
		return l.c, l.err
	case <-ctx.Done():
		return nil, classify(ctx.Err())
	}
}

// databaseAdvice explains, by SQLSTATE, that somebody has dropped, renamed or closed the database
// that our sessions use.
var databaseAdvice = map[string]string{
	"3D000": `the database postgres is missing; see "The database postgres was dropped" in docs/guides/troubleshooting.md`,
	"55000": `the database postgres is closed; see "The database postgres was closed" in docs/guides/troubleshooting.md`,
}

// dial opens a session as AdminRole. params add to the pinned settings, or replace them.
func (s *sessions) dial(ctx context.Context, dir, database string, params map[string]string) (*pgx.Conn, error) {
	return s.dialWithin(ctx, connectTimeout, dir, database, params)
}

// dialWithin is dial with another timeout. Zero means none.
func (s *sessions) dialWithin(ctx context.Context, timeout time.Duration, dir, database string,
	params map[string]string) (*pgx.Conn, error) {
	conf, err := pgx.ParseConfig("sslmode=disable")
	if err != nil {
		return nil, fmt.Errorf("connect to postgresql: %w", err)
	}
	conf.Host, conf.Port, conf.User, conf.Database = dir, uint16(s.cfg.Port), AdminRole, database
	conf.Password, conf.TLSConfig, conf.Fallbacks = "", nil, nil
	conf.ConnectTimeout = timeout
	conf.RuntimeParams = pinned.Parameters(params)
	conf.RuntimeParams["application_name"] = ownApp
	conf.DefaultQueryExecMode = pgx.QueryExecModeExec
	if params["replication"] != "" {
		conf.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol
	}
	c, err := pgx.ConnectConfig(ctx, conf)
	if pg, ok := errors.AsType[*pgconn.PgError](err); ok && databaseAdvice[pg.Code] != "" && database == "postgres" {
		return nil, fmt.Errorf("%s: %w", databaseAdvice[pg.Code], pg) // callers look for the server's error
	}
	if err != nil {
		return nil, classify(err)
	}
	return c, nil
}

// classify wraps a connection error in the matching sentinel.
func classify(err error) error {
	var pg *pgconn.PgError
	switch {
	case errors.As(err, &pg) && pg.Code == "57P03":
		if strings.Contains(pg.Message, "shutting down") {
			return fmt.Errorf("%w: %s", ErrStopping, pg.Message)
		}
		return fmt.Errorf("%w: %s", ErrStarting, strings.TrimSpace(pg.Message+" "+pg.Detail))
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, syscall.ENOENT):
		return fmt.Errorf("%w: %w", ErrNotRunning, err)
	case errors.Is(err, syscall.EACCES):
		return fmt.Errorf("connect to postgresql: check unix_socket_permissions and unix_socket_group: %w", err)
	}
	return fmt.Errorf("connect to postgresql: %w", err)
}

// isDown reports whether err means that the server accepts no sessions.
func isDown(err error) bool {
	return errors.Is(err, ErrNotRunning) || errors.Is(err, ErrStarting) || errors.Is(err, ErrStopping)
}

// isFull reports whether err means that the server has no free connection.
func isFull(err error) bool { return hasState(err, tooManyConnections) }

func stateOf(err error) State {
	switch {
	case err == nil:
		return StateUp
	case errors.Is(err, ErrNotRunning):
		return StateDown
	case errors.Is(err, ErrStarting):
		return StateStarting
	case errors.Is(err, ErrStopping):
		return StateStopping
	}
	return StateUnknown
}

// with runs f on an admin session: a pooled one, or a spare one if clients use all connections.
func (s *sessions) with(ctx context.Context, f func(*pgx.Conn) error) error {
	if err := s.pool.with(ctx, f); !isFull(err) {
		return err
	}
	c, err := s.connectSpare(ctx)
	if err != nil {
		return fmt.Errorf("max_connections is used up, and a replication connection failed too: %w", err)
	}
	defer discard(c)
	return f(c)
}

// sql runs a statement on an admin session.
func (s *sessions) sql(ctx context.Context, statement string, args ...any) error {
	return s.with(ctx, func(c *pgx.Conn) error {
		_, err := c.Exec(ctx, statement, args...)
		return err
	})
}

// row reads one row on an admin session. If a standby cancels the query to replay, it asks again.
func (s *sessions) row(ctx context.Context, query string, args []any, into ...any) error {
	return s.with(ctx, func(c *pgx.Conn) error {
		if len(args) > 0 && args[0] == pgx.QueryExecModeCacheStatement && c.Config().RuntimeParams["replication"] != "" {
			args = args[1:] // a spare session cannot prepare a statement
		}
		for {
			if err := c.QueryRow(ctx, query, args...).Scan(into...); !hasState(err, conflictWithRecovery) {
				return err
			}
		}
	})
}

// simpleRow reads one row by the simple protocol, the only one that a replication connection has.
// That of pgx would need client_encoding UTF8.
func simpleRow(ctx context.Context, c *pgx.Conn, query string, into ...any) error {
	results := c.PgConn().Exec(ctx, query)
	if !results.NextResult() {
		return cmp.Or(results.Close(), pgx.ErrNoRows)
	}
	rows := pgx.RowsFromResultReader(c.TypeMap(), results.ResultReader())
	_, err := pgx.CollectOneRow(rows, func(row pgx.CollectableRow) (bool, error) { return true, row.Scan(into...) })
	return cmp.Or(results.Close(), err)
}

// identify returns the result of IDENTIFY_SYSTEM. On a standby that is the timeline of the last
// replayed record, and the later of the replayed and the received position on that timeline.
//
// The views cannot replace it. received_tli runs ahead of what is durable, and pg_control lags at
// the last restartpoint, even after crash recovery.
func (s *sessions) identify(ctx context.Context) (p wal.Position, err error) {
	err = s.ident.with(ctx, func(c *pgx.Conn) error {
		p, err = identifyOn(ctx, c)
		return err
	})
	return p, err
}

// execInTx runs statements in one transaction.
func (s *sessions) execInTx(ctx context.Context, statements ...string) error {
	return s.with(ctx, func(c *pgx.Conn) error {
		return pgx.BeginFunc(ctx, c, func(tx pgx.Tx) error {
			for _, sql := range statements {
				if _, err := tx.Exec(ctx, sql); err != nil {
					return err
				}
			}
			return nil
		})
	})
}

// drain closes the idle connections.
func (s *sessions) drain() {
	s.pool.drain()
	s.check.drain()
	s.ident.drain()
}
