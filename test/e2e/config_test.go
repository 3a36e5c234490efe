package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/node/config"
)

const secretFile = "etc/notes/secret"

// TestConfig follows a secret from the first host through a join, an edit and a hand-over.
func TestConfig(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "cf", "127.40.61.", 2)
	for _, n := range g.nodes {
		file := config.Paths(n.Root).Config
		text, err := os.ReadFile(file)
		text = append(text, "config: [{path: /etc/notes, restart: [notes-web.service]}]\n"...)
		if err := errors.Join(err, os.WriteFile(file, text, 0o644)); err != nil {
			t.Fatal(err)
		}
	}
	expect(t, g.start(t, "node1"), 1, "etc/notes does not exist")
	g.writeSecret(t, "node1", "hunter1")
	expect(t, g.start(t, "node1"), 0, "record the configuration")

	// The file exists on the joining host with other content.
	g.writeSecret(t, "node2", "from the package")
	r := g.join(t, "node2", g.token(t, "node1"), "node1")
	expect(t, r, 0, "node2 installed revision 1 from node1 of /etc/notes in place of this node's own content")
	_, kept, _ := strings.Cut(r.err, "the previous version is ")
	kept, _, _ = strings.Cut(kept, "\n")
	if err := errors.Join(g.hasSecret("node2", "hunter1"), hasText(filepath.Join(kept, "secret"), "from the package")); err != nil {
		t.Fatal(err)
	}
	g.waitHealthy(t, "node1", 2)

	web := g.node(t, "node2").Pids["notes-web"]
	g.writeSecret(t, "node2", "edited on the standby")
	g.waitForOutput(t, "node1", "in place of a change on this node", "events")
	g.waitForSecret(t, "hunter1")
	if now := g.node(t, "node2").Pids["notes-web"]; now == web {
		t.Error("notes-web was not restarted")
	}

	// The standby misses an edit, and becomes active.
	helper := g.node(t, "node2").Pids["config-helper"]
	kill(t, helper, syscall.SIGSTOP)
	g.writeSecret(t, "node1", "hunter2")
	g.waitForOutput(t, "node1", "Config: /etc/notes on node2: it lacks the active node's revision 2", "status")
	expect(t, g.configStatus(t), 1, "not every node")
	// A node refuses a hand-over for some seconds after its unit has restarted.
	eventually(t, "node2 takes over", func() error { return succeeded(g.cluster(t, "node1", "set-active", "node2")) })
	kill(t, helper, syscall.SIGKILL)
	g.waitForSecret(t, "hunter2")

	all := g.cluster(t, "node1", "events", "--json").out + g.cluster(t, "node1", "status", "--json").out + g.mustDev(t, "logs", "--lines", "1000")
	if strings.Contains(all, "hunter") {
		t.Error("the secret is in the events, the status or the logs")
	}
}

func (g *testCluster) writeSecret(t *testing.T, node, text string) {
	t.Helper()
	file := filepath.Join(g.dir, node, secretFile)
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o640)); err != nil {
		t.Fatal(err)
	}
}

func (g *testCluster) hasSecret(node, want string) error {
	return hasText(filepath.Join(g.dir, node, secretFile), want)
}

func hasText(file, want string) error {
	got, err := os.ReadFile(file)
	if err == nil && string(got) != want {
		err = fmt.Errorf("%s has %q, want %q", file, got, want)
	}
	return err
}

func succeeded(r result) error {
	if r.code != 0 {
		return errors.New(r.String())
	}
	return nil
}

func (g *testCluster) configStatus(t *testing.T) result {
	t.Helper()
	return understudy(t, filepath.Join(bin, "understudy"), "--root", filepath.Join(g.dir, "node1"), "config", "status")
}

// waitForSecret waits until both nodes have the text, and report that they are current.
func (g *testCluster) waitForSecret(t *testing.T, want string) {
	t.Helper()
	eventually(t, "the configuration is current", func() error {
		return errors.Join(g.hasSecret("node1", want), g.hasSecret("node2", want), succeeded(g.configStatus(t)))
	})
}

func (v *portClients) checkConfigSocket(t *testing.T) {
	socket := filepath.Join(v.target.Root, v.port)
	_, err := configsync.Client(socket).Newer(limited(t), configsync.Revisions{})
	expectAccepted(t, "root", err)
	if os.Geteuid() == 0 {
		expectRejected(t, "another user", asUser(t, nobody, "curl", "--silent", "--show-error", "--unix-socket", socket, "http://helper/"), "exit status 7")
	}
}
