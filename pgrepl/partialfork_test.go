package pgrepl_test

import (
	"context"
	"errors"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The elected node dies while it sends the first segment of its timeline. The other nodes must
// still have all their commits, whether they have restarted since or not.
func TestPartialForkSegment(t *testing.T) {
	t.Parallel()
	for name, base := range map[string]string{"running": "127.62.7.1", "restarted": "127.62.7.2", "slow to stop": "127.62.7.3"} {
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
			inLastRecord := func(fork int) int { return fork - 64 } // as after a power cut
			for n, cut := range map[*node]func(int) int{a: pgtest.Halfway, c: inLastRecord} {
				_, err := n.Replication.Detach(ctx)
				must(t, err)
				pgtest.ReceivePartialFork(t, b.Instance.DataDir, n.Instance.DataDir, cut)
				waitFor(t, n.name+" targets that timeline", func() bool { return strings.Contains(n.Log(t), "new target timeline is") })
				switch name {
				case "restarted":
					n.Kill(t)
					logged := n.FollowLog(t)
					n.launch(t)
					waitFor(t, n.name+" reaches the hole", func() bool { return hole.MatchString(logged()) })
				case "slow to stop":
					n.outlastDetach(t)
					must(t, n.Replication.PrepareStart(ctx))
					n.boot(t)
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
			if _, err := a.Replication.Promote(ctx); !errors.Is(err, pgrepl.ErrNotRunning) {
				t.Fatalf("got %v, want a restart for the history file", err)
			}
			a.Stop(t)
			a.boot(t)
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

// After a crash, a partial fork holds replay back on an earlier timeline. The commits on the
// timeline in between must survive.
func TestPartialForkHidesATimeline(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c := newTrio(t, "127.62.7.6")
	a.sql(t, "select pg_switch_wal()")
	a.sql(t, "insert into notes select g, repeat('x', 1000) from generate_series(101, 3000) g")
	a.Stop(t)
	a.boot(t)
	b.promoteSkipping(t, 0, "node-a", "node-c")
	b.sql(t, "insert into notes values (5000, 'in between')")
	for _, n := range []*node{a, c} {
		must(t, n.Replication.Follow(ctx, b.upstream()))
		waitFor(t, n.name+" has the row", func() bool { return n.query(t, "select max(n)::text from notes") == "5000" })
	}
	b.Kill(t)
	_, err := c.Replication.Detach(ctx)
	must(t, err)
	a.promoteSkipping(t, 0)
	a.Kill(t)
	c.Kill(t)
	pgtest.ReceivePartialFork(t, a.Instance.DataDir, c.Instance.DataDir, pgtest.Halfway)
	c.launch(t)
	waitFor(t, "c reaches the hole", func() bool { return strings.Contains(c.Log(t), "invalid magic number 0000") })
	if _, err := c.Replication.Detach(ctx); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Fatalf("got %v, want a restart", err)
	}
	c.Stop(t)
	c.boot(t)
	_, err = c.Replication.Detach(ctx)
	must(t, err)
	if got := c.query(t, "select max(n)::text from notes"); got != "5000" {
		t.Errorf("the last row is %s, want 5000", got)
	}
}

var hole = regexp.MustCompile("invalid magic number 0000|incorrect resource manager data checksum")

// outlastDetach cancels a Detach that has begun to stop the server, and then lets the server end.
func (n *node) outlastDetach(t *testing.T) {
	t.Helper()
	checkpointer, err := strconv.Atoi(n.query(t, "select pid::text from pg_stat_activity where backend_type = 'checkpointer'"))
	must(t, err)
	must(t, syscall.Kill(checkpointer, syscall.SIGSTOP))
	ctx, cancel := context.WithCancel(ctxOf(t))
	defer cancel()
	logged, ended := n.FollowLog(t), make(chan error, 1)
	go func() { _, err := n.Replication.Detach(ctx); ended <- err }()
	waitFor(t, n.name+" stops", func() bool { return strings.Contains(logged(), "fast shutdown request") })
	cancel()
	if err := <-ended; !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want context.Canceled", err)
	}
	must(t, syscall.Kill(checkpointer, syscall.SIGCONT))
	n.Stop(t)
}
