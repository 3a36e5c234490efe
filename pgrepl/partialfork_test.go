package pgrepl_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The elected node dies while it sends the first segment of its timeline. The other nodes must
// still have all their commits, whether they have restarted since or not.
func TestPartialForkSegment(t *testing.T) {
	t.Parallel()
	for name, base := range map[string]string{"running": "127.62.7.1", "restarted": "127.62.7.2"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := ctxOf(t)
			a, b, c := newTrio(t, base)
			a.sql(t, "select pg_switch_wal()")
			a.sql(t, "insert into notes select g, repeat('x', 1000) from generate_series(101, 3000) g")
			a.Stop(t) // as for a hand-over
			a.boot(t)
			fork := b.promoteSkipping(t, 0)
			b.Kill(t)
			for _, n := range []*node{a, c} {
				_, err := n.Replication.Detach(ctx)
				must(t, err)
				pgtest.ReceivePartialFork(t, b.Instance.DataDir, n.Instance.DataDir)
				waitFor(t, n.name+" targets that timeline", func() bool { return strings.Contains(n.Log(t), "new target timeline is") })
				if name == "restarted" {
					n.Kill(t)
					n.launch(t)
					waitFor(t, n.name+" reaches the hole", func() bool { return strings.Contains(n.Log(t), "invalid magic number 0000") })
				}
				at, err := n.Replication.Detach(ctx)
				if errors.Is(err, pgrepl.ErrNotRunning) {
					n.Stop(t)
					n.boot(t)
					at, err = n.Replication.Detach(ctx)
				}
				if err != nil || at.LSN != fork.LSN {
					t.Fatalf("%s is at %s, want %s: %v", n.name, at, fork.LSN, err)
				}
			}
			a.promoteSkipping(t, 0, "node-c")
			a.sql(t, "insert into notes values (3001, 'after')")
			if err := c.Replication.Follow(ctx, a.upstream()); errors.Is(err, pgrepl.ErrNotRunning) {
				c.Stop(t)
				c.boot(t)
				must(t, c.Replication.Follow(ctx, a.upstream()))
			}
			waitFor(t, "c has all rows", func() bool { return c.query(t, "select count(*)::text from notes") == "3001" })
		})
	}
}
