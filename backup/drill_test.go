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
	var text string
	must(t, n.conn.QueryRow(t.Context(), "select pg_current_wal_insert_lsn()::text").Scan(&text))
	n.execute(t, "commit")
	n.archiveAll(t)
	before, err := wal.ParseLSN(text)
	must(t, err)
	p, err := n.repo.Find(t.Context(), time.Now().Add(time.Second), nil)
	must(t, err)

	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	n.host.Config.Postgres.DataDir = n.db.DataDir
	tables := map[string]backups.TableChecksum{"public.staging": {Sum: "0"}, "public.other": {Sum: "0"}}
	got, err := n.drillDatabase(ctx, p, []backups.Checksums{{Database: "postgres", Before: before, Tables: tables}}, func(string) {})
	if must(t, err); !strings.Contains(got, "and 1 of those tables equal") {
		t.Errorf("got %q", got)
	}
}
