package pgrepl_test

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
)

const fillLockTable = `do $$ begin
	perform pg_advisory_lock(i) from generate_series(1, 1000000) i;
	exception when out_of_memory then null; end $$`

// A standby whose lock table is full admits no login, and so would answer no election.
func TestApplySharedEndsTheSessionsThatFillTheLockTableOfAStandby(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.62.18.7", "127.62.18.8")
	fill := func(n *node, settings cluster.PostgresSettings) *pgx.Conn {
		c, err := pgx.Connect(ctx, n.DSN())
		must(t, err)
		t.Cleanup(func() { c.Close(ctx) })
		_, err = c.Exec(ctx, fillLockTable)
		must(t, err)
		if _, err := n.Settings.ApplyShared(ctx, settings); err == nil || !strings.Contains(err.Error(), "53200") {
			t.Fatalf("the lock table is not full: %v", err)
		}
		return c
	}

	for _, settings := range []cluster.PostgresSettings{nil, {"work_mem": "5MB"}} { // a change needs an earlier login
		onStandby := fill(b, settings)
		waitFor(t, "the standby admits a login", func() bool {
			_, err := b.Settings.ApplyShared(ctx, settings)
			return err == nil
		})
		if onStandby.Ping(ctx) == nil {
			t.Error("the session on the standby has not ended")
		}
	}
	if _, err := b.Replication.Detach(ctx); err != nil {
		t.Errorf("the standby answers no election: %v", err)
	}

	if err := fill(a, nil).Ping(ctx); err != nil {
		t.Errorf("a session on the primary has ended: %v", err)
	}
}

// A session's title has the name of its database, which a role with CREATEDB chooses. And a role
// with REPLICATION can run SQL in a walsender.
func TestNoTitleKeepsTheLockTableFull(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.62.18.17", "127.62.18.18")
	const database = "x: " + pgrepl.AdminRole + " x: walsender x"
	a.sql(t, `create database "`+database+`"`)
	for name, options := range map[string]string{"database": " dbname='" + database + "'", "walsender": " replication=database"} {
		t.Run(name, func(t *testing.T) {
			var c *pgconn.PgConn
			waitFor(t, "the standby has the database", func() bool {
				var err error
				c, err = pgconn.Connect(ctx, b.DSN()+options)
				return err == nil
			})
			defer c.Close(ctx)
			must(t, c.Exec(ctx, fillLockTable).Close())
			if _, err := b.Settings.ApplyShared(ctx, nil); err == nil || !strings.Contains(err.Error(), "53200") {
				t.Fatalf("the lock table is not full: %v", err)
			}
			waitFor(t, "the standby admits a login", func() bool {
				_, err := b.Settings.ApplyShared(ctx, nil)
				return err == nil
			})
		})
	}
}
