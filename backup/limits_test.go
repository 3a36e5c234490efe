package backup

import (
	"io"
	"path/filepath"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A new host has no database that knows the limit, and the base backup has the former one.
func TestRestoreAfterPreparedTransactionsWereAllowed(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.84"), t.Context()
	n.backUpTable(t)
	n.execute(t, "alter system set max_prepared_transactions = 5")
	n.db.Stop(t)
	n.db.Start(t)
	var err error
	n.conn, err = pgx.Connect(ctx, n.db.DSN())
	must(t, err)
	defer n.conn.Close(ctx)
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
