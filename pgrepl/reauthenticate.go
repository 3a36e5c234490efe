package pgrepl

import (
	"context"
	"errors"
	"fmt"
)

// certificateSessions selects the sessions that were authenticated by a certificate of the cluster.
const certificateSessions = `from pg_stat_activity where usename in ('` + ReplicaRole + `', '` + DrillRole + `')`

// Reauthenticate ends the connections to and from other members, because a CA is no longer
// trusted. Call it after InstallCertificates. Standbys reconnect within
// wal_retrieve_retry_interval, and synchronous commits wait for them. Clients stay connected.
func (s *Server) Reauthenticate(ctx context.Context) error {
	err := s.reauthenticate(ctx)
	if err != nil && !errors.Is(err, ErrNotRunning) && !errors.Is(err, ErrStarting) {
		return fmt.Errorf("end replication connections: %w", err)
	}
	return nil
}

func (s *Server) reauthenticate(ctx context.Context) error {
	// Wait until the server has read the new CAs. Otherwise an old certificate could reconnect.
	changed, err := s.change(ctx, func(d *dynamic) { d.generation++ })
	if err == nil {
		err = s.waitApplied(ctx, changed)
	}
	if err != nil {
		return err
	}
	var ended, receiver int
	const query = `select count(pg_terminate_backend(pid)), coalesce((select pid from pg_stat_wal_receiver), 0) `
	if err := s.row(ctx, query+certificateSessions, nil, &ended, &receiver); err != nil || receiver == 0 {
		return err
	}
	return s.endReceiver(receiver)
}
