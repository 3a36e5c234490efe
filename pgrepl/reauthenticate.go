package pgrepl

import (
	"context"
	"fmt"
)

// certificateSessions selects the sessions that were authenticated by a certificate of the cluster.
const certificateSessions = `from pg_stat_activity where usename in ('` + ReplicaRole + `', '` + DrillRole + `')`

// Reauthenticate ends the connections to and from other members, because a CA is no longer
// trusted. Call it after InstallCertificates. Standbys reconnect within
// wal_retrieve_retry_interval, and synchronous commits wait for them. Clients stay connected.
func (a *Access) Reauthenticate(ctx context.Context) error {
	err := a.reauthenticate(ctx)
	if err != nil && !isDown(err) {
		return fmt.Errorf("end replication connections: %w", err)
	}
	return nil
}

func (a *Access) reauthenticate(ctx context.Context) error {
	// Wait until the server has read the new CAs. Otherwise an old certificate could reconnect.
	if err := a.settings.reloadAll(ctx); err != nil {
		return err
	}
	var ended, receiver int
	const query = `select count(pg_terminate_backend(pid)), coalesce((select pid from pg_stat_wal_receiver), 0) `
	if err := a.sessions.row(ctx, query+certificateSessions, nil, &ended, &receiver); err != nil || receiver == 0 {
		return err
	}
	return a.data.endReceiver(receiver)
}
