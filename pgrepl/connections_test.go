package pgrepl_test

import (
	"context"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// useAllConnections opens sessions as a superuser until the server refuses one.
func (n *node) useAllConnections(t *testing.T) (open []*pgx.Conn) {
	t.Helper()
	ctx := ctxOf(t)
	for {
		c, err := pgx.Connect(ctx, n.DSN())
		if refused, ok := errors.AsType[*pgconn.PgError](err); ok && refused.Code == "53300" {
			return open
		}
		must(t, err)
		t.Cleanup(func() { c.Close(context.Background()) })
		open = append(open, c)
	}
}

// Clients use all connections, first of a standby and then of the primary that it becomes.
func TestFailoverWithoutFreeConnections(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.9.71", "127.10.9.72")
	clients := b.useAllConnections(t)
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	for _, c := range clients {
		must(t, c.Ping(ctx))
	}
	a.sql(t, "create table diverged (n int)")
	a.Stop(t)
	must(t, b.PreparePromotion(ctx, "1", []string{"node-a"}, cluster.Quorum{}))
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	must(t, b.Access.AllowClients(ctx, true))

	b.useAllConnections(t)
	if err := a.Copier.Rewind(ctx, b.upstream(), nil); !errors.Is(err, pgrepl.ErrNoSource) || !a.Data.Complete() {
		t.Errorf("rewind: %v; complete: %v", err, a.Data.Complete())
	}
	must(t, a.Copier.Clone(ctx, b.upstream(), nil))
	a.boot(t)
	a.waitStreaming(t)
}

// After a restart of check-runner, understudy's other sessions can take the last connections.
func TestFullServerPassesTheCheck(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.Monitor.Observe(ctxOf(t)) // leaves a session in the pool
	a.useAllConnections(t)
	must(t, a.Monitor.Query(ctxOf(t)))
}
