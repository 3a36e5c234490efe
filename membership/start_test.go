package membership

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// teardown leaves PostgreSQL stopped on a host that has lost its state. Nothing can then tell the
// UNLOGGED table of the job queue from one of the application.
func TestUnloggedTablesOfAStoppedServer(t *testing.T) {
	h := lostHost(t)
	h.Record.Node.Name, h.Record.Node.Address = "alpha", "10.0.0.1"
	recordUnits(t, h)
	table := filepath.Join(h.Config.Postgres.DataDir, "base", "5", "16400")
	touch(t, table+"_init")
	must(t, os.WriteFile(table, []byte("a row"), 0o600))
	err := CheckUnlogged(t.Context(), h)
	if !errors.Is(err, ErrUnlogged) || !strings.Contains(err.Error(), "'sudo systemctl start db.service'") {
		t.Errorf("got %v; want the advice to start PostgreSQL", err)
	}
}
