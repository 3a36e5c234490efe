package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
)

// consul runs the consul command on a member, with its certificate and operator token, and returns
// the lines of the printed table.
func (g *testCluster) consul(t *testing.T, member string, command ...string) (lines []string) {
	t.Helper()
	return g.consulWith(t, member, command)
}

// consulWith is consul for a command with operands, which must follow the flags.
func (g *testCluster) consulWith(t *testing.T, member string, command []string, operands ...string) (lines []string) {
	t.Helper()
	n := g.node(t, member)
	l := config.Paths(n.Root)
	ssl := l.SSL
	args := append(command, "-http-addr="+n.ConsulURL, "-ca-file="+filepath.Join(ssl, "ca.crt"),
		"-client-cert="+filepath.Join(ssl, "node.crt"), "-client-key="+filepath.Join(ssl, "node.key"), "-tls-server-name="+member, "-token-file="+l.OperatorToken())
	eventually(t, "Consul on "+member+" answers", func() error {
		out, err := exec.Command(filepath.Join(bin, "consul"), append(args, operands...)...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		lines = strings.Split(strings.TrimSpace(string(out)), "\n")[1:]
		return nil
	})
	return lines
}

// raftPeers returns the names of the voting Consul servers and their leader, as a member sees them.
func (g *testCluster) raftPeers(t *testing.T, member string) (names []string, leader string) {
	t.Helper()
	for _, line := range g.consul(t, member, "operator", "raft", "list-peers") {
		name := strings.Fields(line)[0]
		names = append(names, name)
		if strings.Contains(line, " leader ") {
			leader = name
		}
	}
	return names, leader
}

// consulMembers returns a member's gossip peers, including itself.
func (g *testCluster) consulMembers(t *testing.T, member string) (names []string) {
	t.Helper()
	for _, line := range g.consul(t, member, "members") {
		if f := strings.Fields(line); f[2] != "left" {
			names = append(names, f[0])
		}
	}
	return names
}

func (g *testCluster) raftLeader(t *testing.T, member string) string {
	t.Helper()
	_, leader := g.raftPeers(t, member)
	return leader
}

// waitRaftLeaderOnStandby waits until the watcher has moved Consul's leader off the active node,
// and returns its new node.
func (g *testCluster) waitRaftLeaderOnStandby(t *testing.T, active string) (leader string) {
	t.Helper()
	eventually(t, "Consul's leader is on a standby", func() error {
		if leader = g.raftLeader(t, active); leader == active {
			return errors.New("it is on the active node")
		}
		return nil
	})
	return leader
}

// consulLeaderDies kills the standby that runs Consul's leader. No lease can be renewed until
// Consul has a leader again. The other standby confirms the active node, which stays active.
func consulLeaderDies(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	g.waitRaftLeaderOnStandby(t, s.Active)
	after := g.underWrites(t, func() {
		leader := g.raftLeader(t, s.Active)
		g.mustDev(t, "kill", leader)
		i := slices.IndexFunc(g.nodes, func(n dev.NodeInfo) bool { return n.Name != leader })
		eventually(t, "a node is active", func() error {
			if r := g.cluster(t, g.nodes[i].Name, "status"); r.code != 0 {
				return errors.New(r.String())
			}
			return nil
		})
		g.mustDev(t, "start", leader)
	})
	if after.Epoch != s.Epoch || after.Active != s.Active {
		t.Errorf("unexpected active node or epoch: was %s in epoch %d, is %s in epoch %d", s.Active, s.Epoch, after.Active, after.Epoch)
	}
}

// cutStandby cuts one standby off from both other nodes until Consul marks it as failed. After the
// heal it rejoins, although gossip has given up on it. It needs root.
func cutStandby(t *testing.T, g *testCluster) {
	if os.Geteuid() != 0 {
		t.Log("not root: packets cannot be dropped")
		return
	}
	before := g.waitHealthy(t, "node1", 3)
	away, stays := before.Standbys()[0], before.Standbys()[1]
	after := g.underWrites(t, func() {
		g.mustDev(t, "cut", away, before.Active)
		g.mustDev(t, "cut", away, stays)
		eventually(t, "Consul has lost "+away, func() error {
			r := g.cluster(t, before.Active, "nodes", "get", away, "--json")
			var n nodeJSON
			if err := json.Unmarshal([]byte(r.out), &n); err != nil || n.Checks["consul"] != "FAIL" {
				return errors.New(r.String()) // Consul's leader may have been cut off
			}
			return nil
		})
		g.mustDev(t, "heal")
		healed := time.Now()
		g.waitHealthy(t, before.Active, 3)
		t.Logf("healthy %.1f s after the cut was healed", time.Since(healed).Seconds())
	})
	if after.Epoch != before.Epoch || after.Active != before.Active {
		t.Errorf("unexpected active node or epoch: was %s in epoch %d, is %s in epoch %d", before.Active, before.Epoch, after.Active, after.Epoch)
	}
}

// consulIsOutdated takes Consul back to an earlier epoch, and follows the alarm's advice.
func consulIsOutdated(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "witness", 3)
	newest, file := before.Standbys()[0], filepath.Join(t.TempDir(), "consul.snap")
	g.consulWith(t, newest, []string{"snapshot", "save"}, file)
	g.must(t, newest, "cluster", "set-active", newest)
	g.waitHealthy(t, "witness", 3)
	g.consulWith(t, newest, []string{"snapshot", "restore"}, file)
	g.waitCheck(t, "witness", 2, newest+" has seen a newer state", "no node is active")
	advice := "Run 'understudy cluster set-active --allow-data-loss " + newest + "'"
	eventually(t, "status gives the advice", func() error {
		if r := g.cluster(t, before.Active, "status"); !strings.Contains(r.err, advice) {
			return errors.New(r.String())
		}
		return nil
	})
	expect(t, g.cluster(t, before.Active, "set-active", newest), 1, advice)
	expect(t, g.cluster(t, before.Active, "set-active", "--allow-data-loss", newest), 0, "give all Consul servers the same state")
	g.waitHealthy(t, "witness", 3)
}
