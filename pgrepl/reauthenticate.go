package pgrepl

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

// loginTime is how long a connection may take to log in after a change of who may replicate.
const loginTime = 2 * time.Second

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
	if err := a.reloadForLogins(ctx); err != nil {
		return err
	}
	var ended, receiver int
	const query = `select count(pg_terminate_backend(pid)), coalesce((select pid from pg_stat_wal_receiver), 0) `
	if err := a.sessions.row(ctx, query+certificateSessions, nil, &ended, &receiver); err != nil || receiver == 0 {
		return err
	}
	return a.data.terminate(receiver)
}

// reloadForLogins reloads the server. When it returns, a connection either logs in by the new rules
// and CAs, or is in pg_stat_activity. A backend keeps those that it was forked with, and its client
// could hold back the login. So such a backend gets loginTime, and is then terminated.
func (a *Access) reloadForLogins(ctx context.Context) error {
	if err := a.settings.reloadAll(ctx); err != nil {
		return err
	}
	pending, began := slices.Collect(maps.Keys(a.data.children())), time.Now()
	err := wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		err := a.sessions.row(ctx, `select array(select unnest($1::int[]) except select pid from pg_stat_activity
			where usename is not null or backend_type not in ('client backend', 'walsender'))`, []any{pending}, &pending)
		titles := a.data.children()
		pending = slices.DeleteFunc(pending, func(pid int) bool {
			title, runs := titles[pid]
			return !runs || !mayBeMemberLogin(title)
		})
		return len(pending) == 0 || time.Since(began) > loginTime, err
	})
	for _, pid := range pending {
		if err == nil {
			err = a.data.terminate(pid)
		}
	}
	return err
}

// mayBeMemberLogin reports whether a child of the postmaster may log in with a role of the cluster.
// A backend gets its title when the client has named the role.
func mayBeMemberLogin(title string) bool {
	words := strings.Fields(title)
	return !strings.HasPrefix(title, "postgres: ") || slices.Contains(words, ReplicaRole) || slices.Contains(words, DrillRole)
}
