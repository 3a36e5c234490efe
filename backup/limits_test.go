package backup

import (
	"context"
	"io"
	"path/filepath"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// restartWith changes a setting that needs a restart.
func (n *activeNode) restartWith(t *testing.T, setting string) {
	t.Helper()
	n.execute(t, "alter system set "+setting)
	n.db.Stop(t)
	n.db.Start(t)
	conn, err := pgx.Connect(t.Context(), n.db.DSN())
	must(t, err)
	t.Cleanup(func() { conn.Close(context.Background()) })
	n.conn = conn
}

// PostgreSQL pauses replay at a limit that is too low, as it does at the drill's target.
func TestADrillAfterALimitWasRaisedAndLowered(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.183")
	n.backUpTable(t)
	n.restartWith(t, "max_connections = 300")
	n.restartWith(t, "max_connections = default")
	n.execute(t, "create table later ()")
	before := n.insertLSN(t)
	n.execute(t, "drop table later")
	tables := map[string]backups.TableChecksum{"public.t": {Sum: "0"}, "public.later": {Sum: "0"}}
	n.checkDrill(t, backups.Checksums{Database: "postgres", Before: before, Tables: tables}, "and 2 of those tables equal")
}

// A new host has no database that knows the limit, and the base backup has the former one.
func TestRestoreAfterPreparedTransactionsWereAllowed(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.84"), t.Context()
	n.backUpTable(t)
	n.restartWith(t, "max_prepared_transactions = 5")
	n.execute(t, "begin; create table prepared (); prepare transaction 'p'")
	n.execute(t, "commit prepared 'p'")
	n.archiveAll(t)

	conf := n.pg.Config
	conf.DataDir = filepath.Join(pgtest.Dir(t), "none")
	newHost, err := pgrepl.New(conf)
	must(t, err)
	defer newHost.Close()
	p, err := n.repo.Find(ctx, time.Now(), nil)
	must(t, err)
	scratch, _, err := p.RestoreDatabase(ctx, newHost, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
	must(t, err)
	defer scratch.Close()
	must(t, scratch.DumpTable(ctx, "postgres", "prepared", io.Discard))
}
