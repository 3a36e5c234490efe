package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// slowPromotion delays a node's next promotion, after the timeline switch and before clients can
// write. begun reports whether the delay has started, and undo removes it.
func (g *testCluster) slowPromotion(t *testing.T, node string) (begun func() bool, undo func()) {
	t.Helper()
	n := g.node(t, node)
	found, err := filepath.Glob(filepath.Join(n.Root, "etc/postgresql/*/main/conf.d"))
	if err != nil || len(found) != 1 {
		t.Fatalf("%v, %v", found, err)
	}
	file, sign := filepath.Join(found[0], "zz-slow.conf"), filepath.Join(n.Root, "promotes")
	if err := os.WriteFile(sign, nil, 0o666); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(sign, 0o666); err != nil { // whatever the umask
		t.Fatal(err)
	}
	if err := os.WriteFile(file, []byte("recovery_end_command = 'echo yes > "+sign+"; sleep 30'\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	sql(t, n, "select pg_reload_conf()")
	begun = func() bool {
		output, err := os.ReadFile(sign)
		return err == nil && len(output) > 0
	}
	return begun, func() {
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
	}
}

// candidateDies kills the elected node during its promotion, and starts it again at once.
func candidateDies(t *testing.T, g *testCluster) { g.killCandidate(t, false) }

// candidateDiesWhileSending kills the elected node when the others have a part of its timeline's
// first segment. They must continue without that node. For that they restart PostgreSQL, although a
// session hangs on the standby.
func candidateDiesWhileSending(t *testing.T, g *testCluster) { g.killCandidate(t, true) }

func (g *testCluster) killCandidate(t *testing.T, whileSending bool) {
	before := g.waitHealthy(t, "node1", 3)
	begun, undo := map[string]func() bool{}, map[string]func(){}
	for _, node := range before.Standbys() {
		begun[node], undo[node] = g.slowPromotion(t, node)
	}
	var candidate string
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", before.Active, "postgres")
		eventually(t, "a node promotes", func() error {
			for node, begun := range begun {
				if begun() {
					candidate = node
				}
			}
			if candidate == "" {
				return errors.New("no promotion has begun")
			}
			return nil
		})
		others := slices.DeleteFunc(append(before.Standbys(), before.Active), func(n string) bool { return n == candidate })
		if whileSending {
			for _, node := range others {
				if node != before.Active {
					pgtest.HangSession(t, g.node(t, node).Postgres.DSN+"?sslmode=disable", "select")
				}
				pgtest.ReceivePartialFork(t, g.node(t, candidate).Postgres.DataDir, g.node(t, node).Postgres.DataDir, pgtest.Halfway)
			}
		}
		g.mustDev(t, "kill", candidate)
		for node, undo := range undo {
			undo()
			if node != candidate {
				sql(t, g.node(t, node), "select pg_reload_conf()")
			}
		}
		if whileSending {
			eventually(t, "another node accepts writes", func() (err error) {
				for _, node := range others {
					if _, err = g.query(t, node, "select pg_current_xact_id()::text"); err == nil {
						break
					}
				}
				return err
			})
		}
		g.mustDev(t, "start", candidate)
	})
	if after.Epoch < before.Epoch+2 {
		t.Errorf("want a second election after %s died: from %+v to %+v", candidate, before, after)
	}
}
