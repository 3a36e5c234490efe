package pgrepl_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// newTrio returns a primary and two standbys that have all its WAL.
func newTrio(t *testing.T, base string) (a, b, c *node) {
	t.Helper()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a = newPrimary(t, ca, "node-a", base+"1")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
	b = newStandby(t, ca, "node-b", base+"2", a)
	c = newStandby(t, ca, "node-c", base+"3", a)
	a.sql(t, "create table notes (n int primary key, body text)")
	a.sql(t, "insert into notes select g, 'before' from generate_series(1, 100) g")
	end := a.Monitor.Observe(ctx).Position.LSN
	for _, n := range []*node{b, c} {
		waitFor(t, n.name+" has the rows", func() bool { return n.Monitor.Observe(ctx).Replayed >= end })
	}
	return a, b, c
}

// promoteSkipping promotes a standby, skipping timelines.
func (n *node) promoteSkipping(t *testing.T, skip int, others ...string) wal.Position {
	t.Helper()
	ctx := ctxOf(t)
	_, err := n.Replication.Detach(ctx)
	must(t, err)
	must(t, n.Replication.EnsureSlots(ctx, "1", others))
	must(t, n.Replication.SetQuorum(ctx, cluster.Quorum{}))
	must(t, n.Replication.SkipTimelines(ctx, skip))
	at, err := n.Replication.Promote(ctx)
	must(t, err)
	must(t, n.Access.AllowClients(ctx, true))
	return at
}

// A witness that was taken over can name any timeline in Consul.
func TestAForgedTimelineFillsNoDisk(t *testing.T) {
	t.Parallel()
	ctx, ca := ctxOf(t), pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.62.19.1")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	b := newStandby(t, ca, "node-b", "127.62.19.2", a)
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	pattern := filepath.Join(b.DataDir, "pg_wal", "*.history")
	before, _ := filepath.Glob(pattern)
	err = b.Replication.SkipTimelines(ctx, 100_001)
	if after, _ := filepath.Glob(pattern); err == nil || len(after) != len(before) {
		t.Errorf("SkipTimelines writes %d files, and returns %v", len(after)-len(before), err)
	}
}

// Two nodes are promoted from the same position. The one that skips gets its own timeline, and
// either can later follow the other.
func TestSkipTimelines(t *testing.T) {
	t.Parallel()
	for name, minorityWins := range map[string]bool{"the majority wins": false, "the minority wins": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := ctxOf(t)
			base := map[bool]string{false: "127.62.1.1", true: "127.62.1.2"}[minorityWins]
			a, b, c := newTrio(t, base)
			a.Kill(t)
			pb := b.promoteSkipping(t, 0, "node-a", "node-c")
			pc := c.promoteSkipping(t, 2, "node-a", "node-b")
			if pb.LSN != pc.LSN || pb.Timeline+2 != pc.Timeline {
				t.Fatalf("b forked at %s and c at %s", pb, pc)
			}
			b.sql(t, "insert into notes values (1000, 'majority')")
			c.sql(t, "insert into notes values (2000, 'minority')")
			winner, loser, want := b, c, "1000"
			if minorityWins {
				winner, loser, want = c, b, "2000"
			}
			loser.Kill(t)
			must(t, loser.Copier.Rewind(ctx, winner.upstream(), nil))
			must(t, a.Copier.Rewind(ctx, winner.upstream(), nil))
			for _, n := range []*node{loser, a} {
				n.boot(t)
				n.waitStreaming(t)
				waitFor(t, n.name+" has the winner's rows alone", func() bool {
					return n.query(t, "select string_agg(n::text, ' ') from notes where n > 100") == want
				})
			}
			winner.sql(t, "insert into notes values (3000, 'after')")
			waitFor(t, "both have the next row", func() bool {
				return a.query(t, "select max(n)::text from notes") == "3000" && loser.query(t, "select max(n)::text from notes") == "3000"
			})
		})
	}
}

// A lagging standby follows a primary that skipped timelines, both by reload and by restart.
func TestFollowSkipped(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c := newTrio(t, "127.62.1.3")
	a.Kill(t)
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	at := c.promoteSkipping(t, 3, "node-a", "node-b")
	c.sql(t, "insert into notes values (2000, 'minority')")
	must(t, b.Replication.Follow(ctx, c.upstream()))
	waitFor(t, "b has the row", func() bool { return b.query(t, "select max(n)::text from notes") == "2000" })
	b.Stop(t)
	c.sql(t, "insert into notes values (2001, 'minority')")
	b.boot(t)
	waitFor(t, "b has the next row", func() bool { return b.query(t, "select max(n)::text from notes") == "2001" })
	if got := b.Monitor.Observe(ctx).Position.Timeline; got != at.Timeline {
		t.Errorf("b is on timeline %d, c on %d", got, at.Timeline)
	}
}

const countNotes = "select count(*)::text from notes"

// loseAfterEmptyTimeline promotes a so that the last skipped timeline becomes an ancestor, and then
// kills it. Both standbys lacked WAL before the fork. Only b has followed a since.
func loseAfterEmptyTimeline(t *testing.T, base string) (a, b, c *node, fork wal.Position) {
	t.Helper()
	ctx := ctxOf(t)
	a, b, c = newTrio(t, base)
	for _, n := range []*node{b, c} {
		_, err := n.Replication.Detach(ctx)
		must(t, err)
	}
	a.sql(t, "insert into notes values (1000, 'before the fork')")
	b.sql(t, "alter system set archive_mode = on") // its promotion renames a segment to *.partial
	for _, n := range []*node{a, b} {
		n.Stop(t)
		n.boot(t)
	}
	must(t, a.Replication.SkipTimelines(ctx, 2))
	waitFor(t, "a targets the skipped timeline", func() bool { return strings.Contains(a.Log(t), "new target timeline is") })
	fork = a.promoteSkipping(t, 2, "node-b")
	a.sql(t, "insert into notes values (2000, 'after the fork')")
	must(t, b.Replication.Follow(ctx, a.upstream()))
	waitFor(t, "b has both rows", func() bool { return b.query(t, countNotes) == "102" })
	a.Kill(t)
	return a, b, c, fork
}

// A candidate gets the WAL before the fork from a standby that was never promoted.
func TestCatchUpAcrossAnEmptyTimeline(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	_, b, c, _ := loseAfterEmptyTimeline(t, "127.62.1.12")
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	source := b.upstream()
	source.FencingToken = cluster.CatchUpToken(2)
	must(t, b.Replication.PrepareCatchUp(ctx))
	must(t, b.Replication.EnsureSlots(ctx, source.FencingToken, []string{"node-c"}))
	must(t, c.Replication.Follow(ctx, source))
	waitFor(t, "c has both rows", func() bool { return c.query(t, countNotes) == "102" })
}

// A standby that lacks WAL before the fork gets it from the promoted node, and so does another from
// that node's successor.
func TestFollowAcrossAnEmptyTimeline(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c, fork := loseAfterEmptyTimeline(t, "127.62.1.10")
	b.promoteSkipping(t, 0, "node-a", "node-c")
	must(t, c.Replication.Follow(ctx, b.upstream()))
	waitFor(t, "c has both rows", func() bool { return c.query(t, countNotes) == "102" })

	// The added segment disturbs neither archive_command, crash recovery nor a rewind.
	status := fmt.Sprintf("select string_agg(substr(name, 25), ' ') from pg_ls_archive_statusdir() where name like '%08X0%%'", uint32(fork.Timeline-1))
	if got := b.query(t, status); got != ".done" {
		t.Errorf("the added segment has the archive status %q", got)
	}
	b.sql(t, "insert into notes values (3000, 'on the successor')")
	must(t, a.Copier.Rewind(ctx, b.upstream(), nil))
	a.boot(t)
	waitFor(t, "a has the successor's row", func() bool { return a.query(t, countNotes) == "103" })
}

// Timelines add up with each failover and partition. Checking all delayed a start by seconds.
func TestPrepareStartIgnoresPastAndEmptyTimelines(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.1.111")
	a.Stop(t)
	const ofTheCheckpoint, withoutWAL = 2, 9
	for _, timeline := range []wal.Timeline{ofTheCheckpoint, withoutWAL} {
		file := filepath.Join(a.Instance.DataDir, "pg_wal", timeline.HistoryFile())
		must(t, os.WriteFile(file, []byte("reading this is an error\n"), 0o644))
	}
	must(t, a.Replication.PrepareStart(ctxOf(t)))
}

func TestSkipTimelinesEndsAPauseOfReplay(t *testing.T) {
	t.Parallel()
	a, b, _ := newTrio(t, "127.62.9.4")
	b.sql(t, "select pg_wal_replay_pause()")
	a.sql(t, "insert into notes values (1000, 'after the pause')")
	sent := a.query(t, "select pg_current_wal_flush_lsn()::text")
	waitFor(t, "b has the WAL", func() bool { return b.query(t, "select (pg_last_wal_receive_lsn() >= '"+sent+"')::text") == "true" })
	a.Kill(t)
	b.promoteSkipping(t, 2, "node-a", "node-c")
	if got := b.query(t, "select max(n)::text from notes"); got != "1000" {
		t.Errorf("the last row is %s", got)
	}
}

func TestSkipTimelinesEndsAPauseAtTheEndOfWAL(t *testing.T) {
	t.Parallel()
	a, b := newPair(t, "127.10.9.173", "127.10.9.174")
	a.Kill(t)
	at, err := b.Replication.Detach(ctxOf(t))
	must(t, err)
	waitFor(t, "b has replayed all WAL", func() bool { return b.Monitor.Observe(t.Context()).Replayed >= at.LSN })
	b.sql(t, "select pg_wal_replay_pause()")
	waitFor(t, "replay pauses", func() bool { return b.query(t, "select pg_get_wal_replay_pause_state()") == "paused" })
	b.promoteSkipping(t, 2, "node-a")
}

// PostgreSQL may make the last skipped timeline an ancestor of the new one. A node with less WAL on
// a lower timeline of its own stays there. On that same number it would stream past the fork.
func TestForkBelowSkipped(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c := newTrio(t, "127.68.1.1")
	a.Kill(t)
	forked := b.promoteSkipping(t, 1, "node-a", "node-c")
	must(t, b.Divergence.Keep(ctx))
	c.promoteSkipping(t, 0, "node-a", "node-b")
	b.sql(t, "insert into notes values (1000, 'on node b')")
	c.sql(t, "insert into notes select g, repeat('on node c ', 1000) from generate_series(2000, 3000) g")
	for _, n := range []*node{b, c} {
		n.Stop(t)
		n.boot(t)
	}
	before, err := c.Replication.Detach(ctx)
	must(t, err)
	above := int(forked.Timeline - before.Timeline)
	must(t, c.Replication.SkipTimelines(ctx, above+1))
	waitFor(t, "c targets the skipped timeline", func() bool { return strings.Contains(c.Log(t), "new target timeline is 5") })
	at := c.promoteSkipping(t, above+1, "node-a", "node-b")
	history, err := c.Data.History(ctx, at.Timeline)
	must(t, err)
	if parent := history[len(history)-1]; parent.Timeline != forked.Timeline+1 || at.Timeline != forked.Timeline+2 {
		t.Errorf("c is at %s with the history %v, want the last skipped timeline as its parent", at, history)
	}
	stays, err := b.Replication.Detach(ctx)
	must(t, err)
	if stays.Timeline != forked.Timeline || stays.LSN >= at.LSN {
		t.Fatalf("b forked at %s and is at %s, c at %s", forked, stays, at)
	}
	must(t, b.Replication.Follow(ctx, c.upstream()))
	waitFor(t, "b refuses the timeline", func() bool { return strings.Contains(b.Log(t), "is not a child of database system timeline") })
	if got, err := b.Replication.Detach(ctx); err != nil || got != stays {
		t.Errorf("b was at %s and is at %s, %v", stays, got, err)
	}
	b.Stop(t)
	sum := b.export(t, forked, t.TempDir())
	if !sum.Complete || sum.Changes != 1 {
		t.Errorf("the export is %+v", sum)
	}
	must(t, b.Copier.Rewind(ctx, c.upstream(), nil))
	b.boot(t)
	waitFor(t, "b has c's rows alone", func() bool { return b.query(t, "select count(*)::text from notes") == "1101" })
}

// A crash between SkipTimelines and Promote is harmless: the server starts, the call can be
// repeated, and the promotion gets the expected timeline.
func TestRestartWhileSkipping(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c := newTrio(t, "127.62.1.4")
	a.Kill(t)
	before, err := c.Replication.Detach(ctx)
	must(t, err)
	must(t, c.Replication.SkipTimelines(ctx, 2))
	for _, end := range []func(testing.TB){c.Kill, c.Stop} {
		end(t)
		c.boot(t)
		at, err := c.Replication.Detach(ctx)
		must(t, err)
		if at != before {
			t.Fatalf("at %s after the restart and at %s before", at, before)
		}
	}
	at := c.promoteSkipping(t, 2, "node-b")
	if at.Timeline != before.Timeline+3 || at.LSN != before.LSN {
		t.Errorf("promoted at %s, %s before", at, before)
	}
	c.sql(t, "insert into notes values (2000, 'minority')")
	must(t, b.Replication.Follow(ctx, c.upstream()))
	waitFor(t, "b has the row", func() bool { return b.query(t, "select max(n)::text from notes") == "2000" })
	c.Stop(t)
	c.boot(t)
	if got := c.promoteSkipping(t, 0); got.Timeline != at.Timeline+1 {
		t.Errorf("the next timeline is %d after %d", got.Timeline, at.Timeline)
	}
}

// An aborted promotion leaves nothing behind: the standby follows the node that was promoted
// instead.
func TestFollowAfterAbortedPromotion(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c := newTrio(t, "127.62.1.5")
	a.Kill(t)
	_, err := c.Replication.Detach(ctx)
	must(t, err)
	must(t, c.Replication.SkipTimelines(ctx, 2))
	c.Stop(t) // it starts with a skipped timeline as its target
	c.boot(t)
	b.promoteSkipping(t, 0, "node-c")
	b.sql(t, "insert into notes values (1000, 'majority')")
	if err := c.Replication.Follow(ctx, b.upstream()); !errors.Is(err, pgrepl.ErrNotRunning) {
		t.Fatalf("follow: %v", err)
	}
	waitFor(t, "the server has ended", func() bool { return c.PID() == 0 })
	c.boot(t)
	must(t, c.Replication.Follow(ctx, b.upstream()))
	waitFor(t, "c has the row", func() bool { return c.query(t, "select max(n)::text from notes") == "1000" })
	if err := b.Replication.SkipTimelines(ctx, 1); !errors.Is(err, pgrepl.ErrNotStandby) {
		t.Errorf("SkipTimelines on a primary: got %v, want ErrNotStandby", err)
	}
	left, err := filepath.Glob(filepath.Join(c.Instance.DataDir, "pg_wal", "*.history"))
	must(t, err)
	if _, err := os.Stat(filepath.Join(c.Instance.DataDir, "pg_wal", "00000004.history")); err == nil {
		t.Errorf("history files of skipped timelines remain: %v", left)
	}
	dead, cancel := context.WithCancel(ctx)
	cancel()
	if err := c.Replication.SkipTimelines(dead, 1); !errors.Is(err, context.Canceled) {
		t.Errorf("SkipTimelines with a cancelled context: got %v, want context.Canceled", err)
	}
}

// A lagging standby fetches the history file of a promotion, and none of its WAL. That node dies,
// and the next one creates a timeline with the same number from a later point. PostgreSQL never
// fetches a history file twice, so an election would take the standby for diverged.
func TestFollowAfterUnreachedTimeline(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c := newTrio(t, "127.62.1.6")
	last, err := c.Replication.Detach(ctx)
	must(t, err)
	waitFor(t, "b has all that c has", func() bool { return b.Monitor.Observe(ctx).Position.LSN >= last.LSN })
	_, err = b.Replication.Detach(ctx)
	must(t, err)
	a.sql(t, "insert into notes values (1000, 'never sent')")
	a.Kill(t)
	aborted := b.promoteSkipping(t, 0)
	b.Kill(t)
	file := filepath.Join("pg_wal", aborted.Timeline.HistoryFile())
	text, err := os.ReadFile(filepath.Join(b.Instance.DataDir, file))
	must(t, err)
	must(t, os.WriteFile(filepath.Join(c.Instance.DataDir, file), text, 0o644)) // as its receiver does
	waitFor(t, "c targets that timeline", func() bool { return strings.Contains(c.Log(t), "new target timeline is") })

	a.boot(t)
	at := a.promoteSkipping(t, 0, "node-c")
	if at.Timeline != aborted.Timeline || at.LSN <= aborted.LSN {
		t.Fatalf("b forked at %s and a at %s", aborted, at)
	}
	if err := c.Replication.Follow(ctx, a.upstream()); errors.Is(err, pgrepl.ErrNotRunning) {
		waitFor(t, "the server has ended", func() bool { return c.PID() == 0 })
		c.boot(t)
		must(t, c.Replication.Follow(ctx, a.upstream()))
	}
	waitFor(t, "c is on the new timeline", func() bool { return c.Monitor.Observe(ctx).Position.Timeline == at.Timeline })
	history, err := c.Data.History(ctx, at.Timeline)
	must(t, err)
	if got := history.Start(at.Timeline); got != at.LSN {
		t.Errorf("a's timeline began at %s, but c believes %s", at.LSN, got)
	}
}

// A standby in a minority is detached and attached in every round while it cannot stream. The
// history that it has fetched from that same upstream is no reason for a restart.
func TestFollowTheSameUpstreamAgain(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b, c := newTrio(t, "127.62.1.7")
	a.Kill(t)
	at := b.promoteSkipping(t, 0) // c gets no slot
	for range 2 {
		_, err := c.Replication.Detach(ctx)
		must(t, err)
		must(t, c.Replication.Follow(ctx, b.upstream()))
		waitFor(t, "c has the history", func() bool {
			_, err := os.Stat(filepath.Join(c.Instance.DataDir, "pg_wal", at.Timeline.HistoryFile()))
			return err == nil
		})
	}
}

// A lagging standby fetches the history file of a promotion, and is then promoted itself. Its own
// history must not claim the WAL up to that other fork.
func TestPromoteAfterUnreachedTimeline(t *testing.T) {
	t.Parallel()
	for skip, base := range map[int]string{0: "127.62.7.4", 3: "127.62.7.5"} {
		t.Run(fmt.Sprint("skip ", skip), func(t *testing.T) {
			t.Parallel()
			ctx := ctxOf(t)
			a, b, c := newTrio(t, base)
			last, err := c.Replication.Detach(ctx)
			must(t, err)
			a.sql(t, "insert into notes values (1000, 'only on a and b')")
			a.Stop(t)
			file := filepath.Join("pg_wal", b.promoteSkipping(t, 0).Timeline.HistoryFile())
			text, err := os.ReadFile(filepath.Join(b.Instance.DataDir, file))
			must(t, err)
			must(t, os.WriteFile(filepath.Join(c.Instance.DataDir, file), text, 0o644)) // as its receiver does
			waitFor(t, "c targets that timeline", func() bool { return strings.Contains(c.Log(t), "new target timeline is") })

			var at wal.Position
			if err = c.Replication.SkipTimelines(ctx, skip); err == nil {
				at, err = c.Replication.Promote(ctx)
			}
			if errors.Is(err, pgrepl.ErrNotRunning) {
				c.Stop(t)
				c.boot(t)
				at, err = c.promoteSkipping(t, skip), nil
			}
			must(t, err)
			history, err := c.Data.History(ctx, at.Timeline)
			must(t, err)
			last.LSN++
			if history.Contains(at.Timeline, last) || at.Timeline != last.Timeline+wal.Timeline(skip)+1 {
				t.Errorf("c was promoted at %s, and has the history %v", at, history)
			}
		})
	}
}
