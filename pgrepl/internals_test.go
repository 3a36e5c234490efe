package pgrepl

import (
	"context"
	"time"
)

// SumTables lets a test change the schema between the snapshot and the reads.
var SumTables = sumTables

// StartPrivate starts a private server, and returns what ends it.
func StartPrivate(ctx context.Context, s *Server) (end func() error, err error) {
	p, err := startPrivate(ctx, s.Data, s.sessions)
	return p.end, err
}

// LogInEvery shortens the interval of a monitor's test logins.
func LogInEvery(m *Monitor, d time.Duration) { m.logins.interval = d }

// SetExitTimeout shortens the time that a standby waits for a session to exit.
func SetExitTimeout(r *Replication, d time.Duration) { r.exitTimeout = d }

// ShutDown stops a standby for a restart.
func ShutDown(ctx context.Context, r *Replication) error { return r.shutDown(ctx, "a test asked") }

// Generation returns how often the dynamic configuration was written.
func Generation(s *Server) (int, error) {
	d, err := s.Access.settings.readDynamic()
	return d.generation, err
}

// Show returns a setting of a new session of ours.
func Show(ctx context.Context, s *Server, name string) (value string, err error) {
	s.sessions.pool.drain()
	err = s.sessions.row(ctx, "select current_setting($1)", []any{name}, &value)
	return value, err
}

// Row reads one value in a session of ours.
func Row(ctx context.Context, s *Server, query string, into any) error {
	return s.sessions.row(ctx, query, nil, into)
}
