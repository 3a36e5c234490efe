package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/test/rig"
)

// filesReplicate checks that files in the synced folders are replicated.
func filesReplicate(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	first := s.Active
	g.writeFile(t, first, "a.txt", "from the first active")
	g.waitForFile(t, "a.txt", "from the first active", "node1", "node2", "node3")
	// A command waits until the file has arrived.
	long := strings.Repeat("from the first active, too\n", 1<<20)
	g.writeFile(t, first, "long.txt", long)
	expect(t, g.cluster(t, "node2", "nodes", "wait"), 0, "wait for node1, node2, node3")
	for _, n := range s.Nodes {
		if text, err := os.ReadFile(g.filePath(t, n.Name, "long.txt")); err != nil || string(text) != long {
			t.Errorf("%s has only %d bytes of long.txt after 'nodes wait': %v", n.Name, len(text), err)
		}
	}
	// Files that the active node had not sent before it went down are added when it returns.
	pid := g.node(t, first).Pids["file-sync"]
	kill(t, pid, syscall.SIGSTOP)
	g.writeFile(t, first, "unsent.txt", "never sent")
	g.mustDev(t, "kill", first)
	g.waitFailover(t, s)
	expect(t, g.cluster(t, s.Standbys()[0], "nodes", "wait", "--timeout", "3s", first), 4, first+" does not answer")
	g.writeFile(t, g.activeNow(t, s.Standbys()[0]), "b.txt", "from the second active")
	g.waitForFile(t, "b.txt", "from the second active", s.Standbys()...)
	g.mustDev(t, "start", first)
	g.waitForFile(t, "b.txt", "from the second active", first)
	second := g.waitHealthy(t, "node1", 3)
	g.writeFile(t, second.Active, "c.txt", "later")
	g.waitForFile(t, "c.txt", "later", "node1", "node2", "node3")
	g.waitForFile(t, "unsent.txt", "never sent", "node1", "node2", "node3")
	g.waitForOutput(t, first, "merged 1 file from "+first, "events")
}

// strayFile writes on a node that has never been active. The file does not spread, and is kept.
func strayFile(t *testing.T, g *testCluster) {
	standby := g.waitHealthy(t, "node1", 3).Standbys()[1]
	g.writeFile(t, standby, "stray.txt", "a standby's")
	g.waitForOutput(t, standby, standby+" reverted 1 file", "events")
	for _, n := range g.nodes {
		if _, err := os.Stat(g.filePath(t, n.Name, "stray.txt")); err == nil {
			t.Errorf("stray.txt exists on %s, want it on no node", n.Name)
		}
	}
	if !hasKeptVersion(t, g.node(t, standby).Root, "a standby's") {
		t.Errorf("no version of stray.txt is kept on %s", standby)
	}
}

// filePath returns the path of a file in a node's folder.
func (g *testCluster) filePath(t *testing.T, node, name string) string {
	t.Helper()
	return filepath.Join(g.node(t, node).Folders[0], name)
}

func (g *testCluster) writeFile(t *testing.T, node, name, text string) {
	t.Helper()
	if err := os.WriteFile(g.filePath(t, node, name), []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

// waitForFile waits until a file with that text is on all of the nodes.
func (g *testCluster) waitForFile(t *testing.T, name, text string, nodes ...string) {
	t.Helper()
	for _, n := range nodes {
		eventually(t, name+" arrives on "+n, func() error {
			got, err := os.ReadFile(g.filePath(t, n, name))
			if err == nil && string(got) != text {
				err = fmt.Errorf("its content is %q", got)
			}
			return err
		})
	}
}

func (g *testCluster) activeNow(t *testing.T, from string) string {
	t.Helper()
	return clusterJSON[rig.Status](t, g, from, "status").Active
}

// hasKeptVersion reports whether one of a node's kept versions has that text.
func hasKeptVersion(t *testing.T, root, text string) (found bool) {
	t.Helper()
	err := filepath.WalkDir(config.Paths(root).FileSync(), func(path string, d os.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		got, err := os.ReadFile(path)
		found = found || string(got) == text
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}
