package pgrepl_test

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// streamAs connects a replication client that is not a standby. The client reports once that it has
// flushed WAL up to flushed. Zero means that it confirms nothing.
func (n *node) streamAs(t *testing.T, name string, flushed wal.LSN) {
	t.Helper()
	ctx := ctxOf(t)
	c, err := pgconn.Connect(ctx, n.DSN()+" replication=database wal_sender_timeout=0 application_name="+name)
	must(t, err)
	t.Cleanup(func() { c.Conn().Close() })
	c.Frontend().Send(&pgproto3.Query{String: fmt.Sprint("START_REPLICATION ", n.Monitor.Observe(ctx).Position.LSN)})
	must(t, c.Frontend().Flush())
	_, err = c.ReceiveMessage(ctx)
	must(t, err)
	status := []byte{'r'}
	for _, field := range []wal.LSN{flushed, flushed, flushed, 1} { // written, flushed, applied, the time
		status = binary.BigEndian.AppendUint64(status, uint64(field))
	}
	c.Frontend().Send(&pgproto3.CopyData{Data: append(status, 0)}) // wants no reply
	must(t, c.Frontend().Flush())
	waitFor(t, name+" streams", func() bool {
		return n.query(t, fmt.Sprintf(`select count(*)::text from pg_stat_replication
			where pid = %d and state = 'streaming' and reply_time is not null`, c.PID())) == "1"
	})
}

// PostgreSQL takes any client with a standby's name for that standby, whatever the case. We report
// such a client, and never take it for the standby.
func TestClientWithTheNameOfAStandby(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, _ := newPair(t, "127.10.2.11", "127.10.2.12")
	a.waitReplica(t, "node-b")
	check := func(want string) {
		t.Helper()
		if r, err := a.Settings.ApplyShared(ctx, nil); err != nil || r.FalseStandby != want {
			t.Errorf("got the client %q, %v; want %q", r.FalseStandby, err, want)
		}
		if got := a.Monitor.Observe(ctx).Replicas; len(got) != 1 || got[0].Name != "node-b" {
			t.Errorf("got the standbys %v", got)
		}
	}
	const far = 1 << 40
	a.streamAs(t, "feed", far)
	a.streamAs(t, "node-b", 0)
	a.streamAs(t, "Node-C", far)
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-b"}, K: 1}))
	check("")

	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-b", "node-c"}, K: 2}))
	waitFor(t, "the client counts", func() bool {
		return a.query(t, "select count(*)::text from pg_stat_replication where sync_priority = 1") == "2"
	})
	check("Node-C (user postgres, from 127.0.0.1)")
}

// Once SetQuorum returns, no commit is acknowledged by fewer standbys than the new quorum.
func TestQuorumIsInEffect(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b", "node-c"}))
	b := newStandby(t, ca, "node-b", "127.10.2.12", a)
	c := newStandby(t, ca, "node-c", "127.10.2.13", a)
	a.sql(t, "create table notes (n int)")
	both := []string{"node-b", "node-c"}

	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: both, K: 1}))
	_, err := c.Replication.Detach(ctx)
	must(t, err)
	a.sql(t, "insert into notes values (1)") // b alone is enough

	began := time.Now()
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: both, K: 2}))
	t.Logf("raised to two in %v", time.Since(began))
	if commitIsAcknowledged(t, a) {
		t.Error("a commit was acknowledged with one standby, want it to wait for two")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-b"}, K: 1}))
	if !commitIsAcknowledged(t, a) {
		t.Error("a commit waits although b, the only member, streams")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-c"}, K: 1}))
	if commitIsAcknowledged(t, a) {
		t.Error("a commit was acknowledged although c, the only member, is detached")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{}))
	if !commitIsAcknowledged(t, a) {
		t.Error("a commit waits although the quorum is empty")
	}
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"node-c"}, K: 1}))
	must(t, a.Replication.Checkpoint(ctx))
	if commitIsAcknowledged(t, a) {
		t.Error("a commit did not wait after the quorum changed from empty to c")
	}
	if _, err := b.Replication.Detach(ctx); err != nil {
		t.Error(err)
	}
	if err := a.Replication.SetQuorum(ctx, cluster.Quorum{Members: []string{"*"}, K: 1}); !errors.Is(err, cluster.ErrName) {
		t.Errorf("a member with an invalid name: got %v", err)
	}
	if err := a.Replication.SetQuorum(ctx, cluster.Quorum{Members: both, K: 3}); err == nil {
		t.Error("SetQuorum accepted 3 of 2 members")
	}
}

// commitIsAcknowledged reports whether a commit is acknowledged. If the commit waits, it ends the
// session, which leaves it indeterminate.
func commitIsAcknowledged(t *testing.T, n *node) bool {
	t.Helper()
	ctx, cancel := context.WithCancel(ctxOf(t))
	defer cancel()
	c, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	defer c.Close(context.Background())
	done := make(chan error, 1)
	go func() {
		_, err := c.Exec(ctx, "insert into notes values (2)")
		done <- err
	}()
	var commitErr error
	acknowledged := false
	waitFor(t, "the commit is acknowledged or waits", func() bool {
		select {
		case commitErr = <-done:
			acknowledged = true
			return true
		default:
		}
		// A commit that is about to be acknowledged also waits briefly.
		return commitWaits(t, n) && waitsAfterFlush(t, n)
	})
	if !acknowledged {
		cancel()
		<-done
		return false
	}
	must(t, commitErr)
	return true
}

func commitWaits(t *testing.T, n *node) bool {
	return n.query(t, "select count(*)::text from pg_stat_activity where wait_event = 'SyncRep'") != "0"
}

// waitsAfterFlush reports whether a commit still waits after every streaming standby has flushed
// it.
func waitsAfterFlush(t *testing.T, n *node) bool {
	at := n.Monitor.Observe(t.Context()).Position.LSN
	waitFor(t, "the standbys have flushed", func() bool {
		for _, r := range n.Monitor.Observe(t.Context()).Replicas {
			if r.State == "streaming" && r.Flushed < at {
				return false
			}
		}
		return true
	})
	return commitWaits(t, n)
}
