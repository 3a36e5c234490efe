package pgrepl_test

import (
	"encoding/binary"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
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
