package backup

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// The copy pauses inside a transaction, so it holds that transaction's lock for ever.
func TestADrillSkipsALockedTable(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.99")
	n.execute(t, "select pg_create_physical_replication_slot('keep', true)")
	n.execute(t, "create table staging (i int); create table other (i int)")
	must(t, n.repo.Database.Backup(t.Context(), true, "a", nil, func(string) {}))
	n.execute(t, "begin; truncate staging")
	before := n.insertLSN(t)
	n.execute(t, "commit")
	tables := map[string]backups.TableChecksum{"public.staging": {Sum: "0"}, "public.other": {Sum: "0"}}
	n.checkDrill(t, backups.Checksums{Database: "postgres", Before: before, Tables: tables}, "and 1 of those tables equal")
}

func (n *activeNode) insertLSN(t *testing.T) wal.LSN {
	t.Helper()
	var text string
	must(t, n.conn.QueryRow(t.Context(), "select pg_current_wal_insert_lsn()::text").Scan(&text))
	lsn, err := wal.ParseLSN(text)
	must(t, err)
	return lsn
}

// checkDrill archives all WAL, and compares the newest backup with live.
func (n *activeNode) checkDrill(t *testing.T, live backups.Checksums, want string) {
	t.Helper()
	n.archiveAll(t)
	p, err := n.repo.Find(t.Context(), time.Now().Add(time.Second), nil)
	must(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	n.host.Config.Postgres.DataDir = n.db.DataDir
	got, err := n.drillDatabase(ctx, p, []backups.Checksums{live}, func(string) {})
	if must(t, err); !strings.Contains(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
