package pgrepl_test

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// pg_rewind succeeds without the source's WAL after the fork, but the server then waits for ever.
func TestRewindFailsIfTheSourceLacksTheWALAfterTheFork(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	a.sql(t, "create table lost as select 1 n")
	a.Kill(t)
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	b.sql(t, "alter system set wal_keep_size = 0")
	b.sql(t, "select pg_reload_conf()")
	const oldest = "select min(substr(name, 9)) from pg_ls_waldir() where length(name) = 24"
	forked := b.query(t, "select substr(pg_walfile_name(pg_current_wal_lsn()), 9)")
	waitFor(t, "the segment of the fork is gone", func() bool {
		b.sql(t, "select pg_switch_wal()")
		b.sql(t, "checkpoint")
		return b.query(t, oldest) > forked
	})
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a"}))

	err = a.Copier.Rewind(ctx, b.upstream(), nil)
	if err == nil || !strings.Contains(err.Error(), "no longer has the WAL") || a.Data.Complete() {
		t.Fatalf("got %v; want a failure that leaves the data directory to a clone", err)
	}
	must(t, a.Copier.Clone(ctx, b.upstream(), nil))
	a.boot(t)
	a.waitStreaming(t)
}
