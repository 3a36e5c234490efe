package pgrepl

import "context"

// SumTables lets a test change the schema between the snapshot and the reads.
var SumTables = sumTables

// StartPrivate starts a private server, and returns what ends it.
func StartPrivate(ctx context.Context, s *Server) (end func() error, err error) {
	p, err := startPrivate(ctx, s.Data, s.sessions)
	return p.end, err
}
