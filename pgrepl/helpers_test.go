package pgrepl_test

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Main(m)) }

// node is a server under test and its adapter.
type node struct {
	*pgtest.Instance
	*pgrepl.Server
	name string
	ca   *pgtest.CA
}

func ctxOf(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// newNode returns a stopped, prepared server.
func newNode(t *testing.T, ca *pgtest.CA, name, address string, opts ...pgtest.Option) *node {
	t.Helper()
	n := bareNode(t, ca, name, address, opts...)
	n.prepare(t)
	return n
}

// newClonePair returns a primary, and a node for which it has a slot. opts apply to that node.
func newClonePair(t *testing.T, opts ...pgtest.Option) (a, b *node) {
	t.Helper()
	ca := pgtest.NewCA(t)
	a = newPrimary(t, ca, "node-a", "127.10.2.11")
	must(t, a.Replication.EnsureSlots(ctxOf(t), "1", []string{"node-b"}))
	return a, newNode(t, ca, "node-b", "127.10.2.12", opts...)
}

// bareNode returns a server that is not prepared.
func bareNode(t *testing.T, ca *pgtest.CA, name, address string, opts ...pgtest.Option) *node {
	t.Helper()
	i := pgtest.New(t, address, opts...)
	s, err := pgrepl.New(configOf(i, name))
	must(t, err)
	t.Cleanup(s.Close)
	return &node{i, s, name, ca}
}

// prepare configures the server as start and join do, and allows the managers.
func (n *node) prepare(t *testing.T) {
	t.Helper()
	ctx := ctxOf(t)
	must(t, n.Access.InstallCertificates(ctx, n.ca.PEM(), n.ca.Issue(t, n.name, n.Instance.Address, "postgres")))
	must(t, n.Setup.Prepare(ctx))
	must(t, n.Access.AllowManagers(ctx, []string{"node-a", "node-b", "node-c"}))
}

func configOf(i *pgtest.Instance, name string) pgrepl.Config {
	return pgrepl.Config{BinDir: pgtest.BinDir, DataDir: i.DataDir, ConfigFile: i.ConfigFile, Port: i.Port, Address: i.Address,
		SocketDir: i.SocketDir, SystemUser: i.SystemUser, NodeName: name,
		Logger: slog.New(slog.NewTextHandler(new(bytes.Buffer), nil))}
}

func (n *node) upstream() pgrepl.Upstream {
	return pgrepl.Upstream{Name: n.name, Address: n.Instance.Address, Port: n.Instance.Port, FencingToken: "1"}
}

// boot starts the server as its unit would, with the guard.
func (n *node) boot(t *testing.T) {
	t.Helper()
	must(t, n.CountStart())
	must(t, pgtest.PrepareBoot(n.Instance.DataDir))
	n.Instance.Start(t)
}

// launch is boot for a server that may never accept sessions.
func (n *node) launch(t *testing.T) {
	t.Helper()
	must(t, n.CountStart())
	must(t, pgtest.PrepareBoot(n.Instance.DataDir))
	n.Instance.Launch(t)
}

// newPrimary returns the first primary of a cluster, with clients allowed.
func newPrimary(t *testing.T, ca *pgtest.CA, name, address string) *node {
	t.Helper()
	n := bareNode(t, ca, name, address)
	activate(t, n)
	return n
}

// activate makes a server the primary, as the start of a cluster does.
func activate(t *testing.T, n *node) {
	t.Helper()
	ctx := ctxOf(t)
	must(t, n.Setup.EnsureRoles(ctx))
	n.prepare(t)
	n.boot(t)
	must(t, n.Replication.SetQuorum(ctx, cluster.Quorum{}))
	_, err := n.Replication.Promote(ctx)
	must(t, err)
	must(t, n.Replication.Checkpoint(ctx))
	must(t, n.Data.MarkComplete(ctx))
	must(t, n.Access.AllowClients(ctx, true))
}

// newPair returns a primary, node-a, and its streaming standby, node-b.
func newPair(t *testing.T, first, second string) (a, b *node) {
	t.Helper()
	ca := pgtest.NewCA(t)
	a = newPrimary(t, ca, "node-a", first)
	must(t, a.Replication.EnsureSlots(ctxOf(t), "1", []string{"node-b"}))
	return a, newStandby(t, ca, "node-b", second, a)
}

// newStandby returns a clone of up that streams from it.
func newStandby(t *testing.T, ca *pgtest.CA, name, address string, up *node) *node {
	t.Helper()
	ctx := ctxOf(t)
	n := newNode(t, ca, name, address)
	must(t, n.Copier.Clone(ctx, up.upstream(), nil))
	n.boot(t)
	must(t, n.Access.AllowClients(ctx, true))
	n.waitStreaming(t)
	return n
}

func (n *node) waitStreaming(t *testing.T) {
	t.Helper()
	waitFor(t, n.name+" streams", func() bool {
		o := n.Monitor.Observe(t.Context())
		return o.Streaming()
	})
}

// waitReplica waits until the named standby streams from n.
func (n *node) waitReplica(t *testing.T, name string) {
	t.Helper()
	waitFor(t, name+" streams from "+n.name, func() bool {
		for _, r := range n.Monitor.Observe(t.Context()).Replicas {
			if r.Name == name && r.State == "streaming" {
				return true
			}
		}
		return false
	})
}

func (n *node) sql(t *testing.T, statement string) {
	t.Helper()
	ctx := ctxOf(t)
	c, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	defer c.Close(ctx)
	_, err = c.Exec(ctx, statement)
	must(t, err)
}

func (n *node) query(t *testing.T, query string) string {
	t.Helper()
	ctx := ctxOf(t)
	c, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	defer c.Close(ctx)
	var got string
	must(t, c.QueryRow(ctx, query).Scan(&got))
	return got
}

func waitFor(t *testing.T, what string, f func() bool) {
	t.Helper()
	deadline := time.Now().Add(30 * time.Second)
	for !f() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
		time.Sleep(time.Millisecond)
	}
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
