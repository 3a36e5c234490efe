package e2e

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/test/rig"
)

// targets returns the databases of the named managers, or of all managers.
func (g *testCluster) targets(names ...string) (all []probe.Target) {
	for _, n := range g.nodes {
		if n.Kind == cluster.Manager && (len(names) == 0 || slices.Contains(names, n.Name)) {
			all = append(all, probe.Target{Node: n.Name, DSN: n.Postgres.DSN + "?sslmode=disable"})
		}
	}
	return all
}

// backgroundWriter is a client that writes in the background.
type backgroundWriter struct {
	*probe.Writer
	stop  context.CancelFunc
	ended chan error
}

// startWriter starts a writer on the named managers, or on all, and waits for its first
// acknowledgements.
func (g *testCluster) startWriter(t *testing.T, names ...string) *backgroundWriter {
	t.Helper()
	return startWriterTo(t, g.targets(names...))
}

// startWriterTo is like startWriter, with explicit targets.
func startWriterTo(t *testing.T, targets []probe.Target) *backgroundWriter {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 3*waitTimeout)
	// Every attempt to connect forks a backend. Without a pause they starve the failover itself.
	w, err := probe.Open(ctx, probe.Options{Targets: targets, Name: fmt.Sprintf("%s %d", t.Name(), time.Now().UnixNano()),
		Every: 10 * time.Millisecond, Pause: 100 * time.Millisecond})
	if err != nil {
		cancel()
		t.Fatal(err)
	}
	c := &backgroundWriter{w, cancel, make(chan error, 1)}
	t.Cleanup(cancel)
	go func() { c.ended <- w.Run(ctx) }()
	c.waitForMore(t)
	return c
}

// waitForMore waits until more writes are acknowledged.
func (c *backgroundWriter) waitForMore(t *testing.T) {
	t.Helper()
	after := len(c.Journal().Acks)
	eventually(t, "writes are acknowledged", func() error {
		if n := len(c.Journal().Acks); n < after+50 {
			return fmt.Errorf("only %d so far", n)
		}
		return nil
	})
}

// end stops the writer and returns its journal.
func (c *backgroundWriter) end(t *testing.T) probe.Journal {
	t.Helper()
	c.stop()
	if err := <-c.ended; err != nil {
		t.Error(err)
	}
	return c.Journal()
}

// verifyRows checks that every manager has every acknowledged row and no refused row. All managers
// must be up.
func (g *testCluster) verifyRows(t *testing.T, s rig.Status, j probe.Journal) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	findings, err := probe.Verify(ctx, j, g.targets(s.Active)[0], g.targets(s.Standbys()...)...)
	if err != nil || len(findings) != len(g.targets()) {
		t.Errorf("the rows were verified on %d nodes, want all managers: %v", len(findings), err)
	}
	for _, f := range findings {
		if !f.OK() {
			t.Errorf("%s has %d rows: %d lost, %d duplicated, %d unexpected; the first is %v", f.Node, f.Rows, len(f.Lost), len(f.Duplicated), len(f.Unexpected),
				slices.Concat(f.Lost, f.Duplicated, f.Unexpected)[:1])
		}
	}
}

// underWrites runs a scenario while a client writes. It then waits until the cluster is healthy,
// and checks that every manager has every acknowledged row. All nodes must be members.
func (g *testCluster) underWrites(t *testing.T, happens func()) (s rig.Status) {
	t.Helper()
	w := g.startWriter(t)
	happens()
	s = g.waitHealthy(t, g.nodes[0].Name, len(g.nodes))
	w.waitForMore(t)
	g.verifyRows(t, s, w.end(t))
	return s
}
