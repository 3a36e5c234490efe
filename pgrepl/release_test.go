package pgrepl_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// pg_dropcluster leaves the mark of an unfinished rewind, which is beside the data directory.
func TestRewindMarkOfDroppedDatabase(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	before := time.Now().Add(-time.Hour) // pgtest may copy a directory that it made earlier
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.62.14.8")
	mark := n.Instance.DataDir + ".rewinding"
	must(t, os.WriteFile(mark, nil, 0o644))
	if problems := n.Setup.Preflight(ctx); len(problems) != 1 || !strings.Contains(problems[0].What, pgrepl.ErrRewinding.Error()) {
		t.Errorf("with a mark of this database: got %v, want the unfinished rewind", problems)
	}
	must(t, os.Chtimes(mark, before, before))
	if problems := n.Setup.Preflight(ctx); len(problems) != 0 {
		t.Errorf("with a mark that is older than the database: %v", problems)
	}
	must(t, n.Data.MarkComplete(ctx))
	if !n.Data.Complete() {
		t.Error("the mark of the dropped database is left")
	}
}

// pg_control learns of a new timeline only when the standby writes a page. Crash recovery alone
// would end at the fork.
func TestReleaseKeepsTheCommitsOfANewTimeline(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.62.48.1", "127.62.48.2")
	a.sql(t, "create table notes (n int)")
	a.Instance.Stop(t)
	a.boot(t)
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-b"}, K: 1}))
	_, err := a.Replication.Promote(ctx)
	must(t, err)
	a.sql(t, "insert into notes values (1)")
	b.Instance.Kill(t)

	must(t, b.Setup.Release(ctx))
	b.Instance.Start(t)
	if got := b.query(t, "select count(*)::text from notes"); got != "1" {
		t.Errorf("%s rows are left of the one that the standby has confirmed", got)
	}
}

// PostgreSQL does not start as a standby beside the history of a timeline that it has passed by.
func TestANewClusterStartsAfterAnAbortedPromotion(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	_, b := newPair(t, "127.62.48.3", "127.62.48.4")
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.Replication.SkipTimelines(ctx, 2))
	b.Instance.Stop(t)

	must(t, b.Setup.Release(ctx))
	activate(t, b)
}

// An interrupted Release may have dropped only one of the two roles.
func TestReleaseContinuesAfterTheFirstRole(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.48.5")
	a.sql(t, "drop owned by "+pgrepl.ReplicaRole)
	a.sql(t, "drop role "+pgrepl.ReplicaRole)
	a.Instance.Stop(t)

	must(t, a.Setup.Release(ctxOf(t)))
	a.Instance.Start(t)
	if got := a.query(t, "select count(*)::text from pg_roles where rolname like 'understudy%'"); got != "0" {
		t.Errorf("%s roles are left", got)
	}
}
