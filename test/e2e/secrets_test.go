package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/registry"
)

// The gossip key is replaced while the cluster runs, and a removed node's tokens are revoked.
func TestSecrets(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "se", "127.40.23.", 3)
	expect(t, g.start(t, "node1"), 0, "is the active node of cluster")
	g.waitHealthy(t, "node1", 1)
	expect(t, g.join(t, "node2", g.token(t, "node1"), "node1"), 0, "node2 is a standby of cluster")
	before := g.waitHealthy(t, "node1", 2)
	was := g.gossipKey(t, "node1")
	g.replaceGossipKey(t, "node2", 2)
	if after := g.waitHealthy(t, "node1", 2); after.Epoch != before.Epoch {
		t.Errorf("the epoch changed from %d to %d, want no failover", before.Epoch, after.Epoch)
	}
	if g.gossipKey(t, "node1") == was {
		t.Error("the gossip key has not changed")
	}
	expect(t, g.join(t, "node3", g.token(t, "node1"), "node1"), 0, "node3 is a standby of cluster")
	g.waitHealthy(t, "node1", 3)

	after := g.underWrites(t, func() {
		g.replaceGossipKey(t, "node1", 3)
		g.mustDev(t, "kill", "node2", "consul")
		eventually(t, "node2 is back in gossip", func() error {
			if r := g.command(t, "node2", "certs", "rotate", "--gossip"); r.code != 0 {
				return fmt.Errorf("%v", r)
			}
			return nil
		})
	})
	if after.Epoch != before.Epoch {
		t.Errorf("the epoch changed from %d to %d, want no failover", before.Epoch, after.Epoch)
	}
	g.checkNoACLDenials(t, "node1", "node2", "node3")

	expect(t, g.command(t, "node1", "certs", "rotate", "--gossip", "node2"), 2, "--gossip applies to all members")
	standby := after.Standbys()[0]
	g.mustDev(t, "kill", standby)
	r := g.command(t, after.Active, "certs", "rotate", "--gossip")
	expect(t, r, 1, "not every member is reachable: "+standby, "start it, or remove it with 'understudy cluster nodes remove'")

	// Stolen tokens of a removed node no longer work.
	for _, h := range registry.Holders() {
		if err := g.readWithToken(t, after.Active, standby, h); h != registry.HolderAgent && h != registry.HolderDNS && err != nil {
			t.Errorf("%s of %s, before its removal: %v", h, standby, err)
		}
	}
	expect(t, g.cluster(t, after.Active, "nodes", "remove", standby), 0, "revoke its tokens", standby+" is no longer a member")
	g.waitHealthy(t, after.Active, 2)
	for _, h := range registry.Holders() {
		if err := g.readWithToken(t, after.Active, standby, h); h != registry.HolderHandlerRunner && !errors.Is(err, registry.ErrRefused) {
			t.Errorf("%s of %s, after its removal: %v", h, standby, err)
		}
	}
	g.mustDev(t, "start", standby)
	g.waitKnowsRemoval(t, standby, after.Active)
	g.replaceGossipKey(t, after.Active, 2)
}

// replaceGossipKey replaces the key on all members, with a command on one.
func (g *testCluster) replaceGossipKey(t *testing.T, from string, members int) {
	t.Helper()
	was := g.gossipKey(t, from)
	expect(t, g.command(t, from, "certs", "rotate", "--gossip"), 0, fmt.Sprintf("Consul's gossip has a new key, on %d members.", members),
		"Forged gossip outlasts the old key.", "stop understudy-consul on all members")
	now := g.gossipKey(t, from)
	if now == was {
		t.Error("the gossip key has not changed")
	}
	for _, line := range g.consul(t, from, "keyring", "-list") {
		if f := strings.Fields(line); strings.Contains(line, "=") && (f[0] != now || f[1] != fmt.Sprintf("[%d/%d]", members, members)) {
			t.Errorf("the keyring has %q, want only %s on all members", line, now)
		}
	}
}

// gossipKey returns the gossip key that a member stores and configures its Consul with.
func (g *testCluster) gossipKey(t *testing.T, member string) string {
	t.Helper()
	l := config.Paths(filepath.Join(g.dir, member))
	key, err := certs.Dir(l.SSL).GossipKey()
	if err != nil {
		t.Fatal(err)
	}
	conf, err := os.ReadFile(l.ConsulConfig())
	if err != nil || !strings.Contains(string(conf), key) {
		t.Errorf("Consul on %s is configured without the key: %v", member, err)
	}
	return key
}

// readWithToken tries to read the cluster's state on another member, with a node's token.
func (g *testCluster) readWithToken(t *testing.T, at, node string, h registry.Holder) error {
	t.Helper()
	secret, err := g.host(t, node).Secret(h)
	if err != nil {
		t.Fatal(err)
	}
	c, err := g.host(t, at).Registry()
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if c, err = c.As(secret); err != nil {
		t.Fatal(err)
	}
	_, err = c.Store.View(limited(t))
	return err
}

func (g *testCluster) host(t *testing.T, name string) *node.Host {
	t.Helper()
	h, err := node.OpenForCommand(filepath.Join(g.dir, name))
	if err != nil {
		t.Fatal(err)
	}
	return h
}

// checkNoACLDenials checks that Consul has denied no request of a member's daemons or agent.
func (g *testCluster) checkNoACLDenials(t *testing.T, members ...string) {
	t.Helper()
	for _, member := range members {
		logs, err := filepath.Glob(filepath.Join(config.Paths(filepath.Join(g.dir, member)).Log, "*.log"))
		if err != nil || len(logs) == 0 {
			t.Fatalf("no logs of %s: %v", member, err)
		}
		for _, log := range logs {
			text, err := os.ReadFile(log)
			if err != nil {
				t.Fatal(err)
			}
			for line := range strings.Lines(string(text)) {
				// A new server knows no tokens at first, but logs a different message for that.
				if strings.Contains(line, "Permission denied: ") || strings.Contains(line, "blocked by ACLs") {
					t.Errorf("%s, %s: %s", member, filepath.Base(log), line)
				}
			}
		}
	}
}
