package e2e

import (
	"testing"

	"github.com/jackc/pgx/v5"
)

// loginsWait holds a lock that keeps all new sessions out. That must raise a critical alarm, and
// must not cause a failover.
func loginsWait(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	conn, err := pgx.Connect(t.Context(), g.targets(before.Active)[0].DSN)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())
	if _, err := conn.Exec(t.Context(), "begin; lock table pg_authid"); err != nil {
		t.Fatal(err)
	}
	g.waitCheck(t, before.Active, 2, "new sessions on "+before.Active+" wait for a lock")
	if _, err := conn.Exec(t.Context(), "rollback"); err != nil {
		t.Fatal(err)
	}
	if after := g.waitHealthy(t, "node1", 3); after.Epoch != before.Epoch {
		t.Errorf("the epoch changed from %d to %d, want no failover", before.Epoch, after.Epoch)
	}
}
