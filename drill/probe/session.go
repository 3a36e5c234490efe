package probe

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/internal/wait"
)

// Target is a node that may accept writes.
type Target struct {
	Node string
	DSN  string
}

// FinderOptions configure a Finder.
type FinderOptions struct {
	Targets []Target
	Connect time.Duration // timeout of a connection attempt; 0: 150 ms
	Pause   time.Duration // delay before retrying a node that accepts no writes; 0: 5 ms
	Dial    Dial          // nil: net.Dialer
}

// Dial opens a connection, as net.Dialer.DialContext does.
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Finder finds the node that accepts writes. It is safe for concurrent use.
type Finder struct {
	opts    FinderOptions
	nodes   []node
	seekers sync.WaitGroup
}

// node is a target with a parsed DSN.
type node struct {
	name string
	conf *pgx.ConnConfig
}

// NewFinder returns a Finder, or an error if a DSN is invalid.
func NewFinder(o FinderOptions) (*Finder, error) {
	if o.Connect == 0 {
		o.Connect = 150 * time.Millisecond
	}
	if o.Pause == 0 {
		o.Pause = 5 * time.Millisecond
	}
	if o.Dial == nil {
		o.Dial = new(net.Dialer).DialContext
	}
	f := &Finder{opts: o}
	for _, t := range o.Targets {
		conf, err := pgx.ParseConfig(t.DSN)
		if err != nil {
			return nil, fmt.Errorf("address of %s: %w", t.Node, err)
		}
		// One round trip per statement, and nothing to prepare in a new session.
		conf.DefaultQueryExecMode = pgx.QueryExecModeExec
		f.nodes = append(f.nodes, node{t.Node, conf})
	}
	return f, nil
}

// Find returns a session with the first node that accepts writes. It tries all nodes concurrently,
// and retries until ctx ends.
func (f *Finder) Find(ctx context.Context) (*Session, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	found := make(chan *Session)
	for _, n := range f.nodes {
		f.seekers.Go(func() { f.seek(ctx, n, found) })
	}
	select {
	case s := <-found:
		return s, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Wait waits for the goroutines of earlier calls of Find.
func (f *Finder) Wait() { f.seekers.Wait() }

// seek sends a session to found as soon as the node accepts writes. It keeps polling a standby over
// the same session, which is faster and cheaper than reconnecting.
func (f *Finder) seek(ctx context.Context, n node, found chan<- *Session) {
	for ctx.Err() == nil {
		s, err := f.connect(ctx, n)
		if err == nil && f.writable(ctx, s) {
			select {
			case found <- s:
				return
			case <-ctx.Done():
			}
		}
		s.End()
		_ = wait.Sleep(ctx, f.opts.Pause)
	}
}

// errOnce is returned when pgx tries to open a second connection for a session.
var errOnce = errors.New("a session has one connection")

// connect opens a session whose statements only Cancel can cancel. pgx would send a cancel request,
// over a second connection, whenever it gives up. Canceling the wait for standbys would make an
// unconfirmed commit visible.
func (f *Finder) connect(ctx context.Context, n node) (*Session, error) {
	ctx, cancel := context.WithTimeout(ctx, f.opts.Connect)
	defer cancel()
	s := &Session{Node: n.name}
	conf := n.conf.Copy()
	var dialled atomic.Bool
	conf.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if dialled.Swap(true) && ctx.Value(cancelKey{}) == nil {
			return nil, errOnce
		}
		return f.opts.Dial(ctx, network, address)
	}
	// The warning for a commit that stopped waiting for standbys has no code of its own, but an insert
	// causes no other warning.
	conf.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) {
		s.unconfirmed = s.unconfirmed || n.SeverityUnlocalized == "WARNING"
	}
	var err error
	if s.conn, err = pgx.ConnectConfig(ctx, conf); err != nil {
		return nil, fmt.Errorf("connect to %s: %w", n.name, err)
	}
	return s, nil
}

// writable polls a node until it accepts writes. It returns false on an error or when ctx ends.
func (f *Finder) writable(ctx context.Context, s *Session) bool {
	for ctx.Err() == nil {
		yes, err := f.ask(ctx, s)
		if err != nil || yes {
			return err == nil
		}
		_ = wait.Sleep(ctx, f.opts.Pause)
	}
	return false
}

func (f *Finder) ask(ctx context.Context, s *Session) (yes bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, f.opts.Connect)
	defer cancel()
	err = s.conn.QueryRow(ctx, `select not pg_is_in_recovery() and current_setting('transaction_read_only') = 'off'`).Scan(&yes)
	return yes, err
}

// Session is a connection to a node.
type Session struct {
	Node string

	conn        *pgx.Conn
	unconfirmed bool // the server reported a commit that no standby has confirmed
}

// Do calls f, which must run exactly one statement or transaction, and returns its outcome.
func (s *Session) Do(ctx context.Context, f func(context.Context, *pgx.Conn) error) (Outcome, error) {
	s.unconfirmed = false
	err := f(ctx, s.conn)
	return outcomeOf(err, s.unconfirmed), err
}

// Cancel asks the server to cancel the running statement. It may be called during Do.
func (s *Session) Cancel() {
	ctx, cancel := context.WithTimeout(context.WithValue(context.Background(), cancelKey{}, true), time.Second)
	defer cancel()
	_ = s.conn.PgConn().CancelRequest(ctx) // Do reports the outcome
}

// cancelKey marks the context of Cancel, the only caller that may open a second connection.
type cancelKey struct{}

// End closes the session without waiting for the server. s may be nil.
func (s *Session) End() {
	if s != nil {
		at, cancel := context.WithTimeout(context.Background(), 5*time.Millisecond)
		defer cancel()
		_ = s.conn.Close(at)
	}
}

// Outcome is what a client knows about a statement that it sent. The zero value is Indeterminate.
type Outcome int

// The outcomes.
const (
	Indeterminate Outcome = iota
	Acknowledged
	Refused
)

// PostgreSQL's error codes.
const (
	uniqueViolation   = "23505"
	completionUnknown = "40003"
)

// outcomeOf classifies the result of a statement. Only an ERROR for the statement itself proves
// that it had no effect. A fatal error or a lost connection may come after the commit. A commit
// that stopped waiting for its standbys succeeds with a warning, and is durable on one node only
// (PostgreSQL: src/backend/replication/syncrep.c).
func outcomeOf(err error, unconfirmed bool) Outcome {
	var p *pgconn.PgError
	switch {
	case err == nil && !unconfirmed:
		return Acknowledged
	case errors.As(err, &p) && p.SeverityUnlocalized == "ERROR" && p.Code != completionUnknown && !unconfirmed:
		return Refused
	}
	return Indeterminate
}
