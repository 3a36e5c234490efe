package e2e

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

// TestWitness runs the scenarios for two managers and a witness.
func TestWitness(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "wit", "127.66.17.11", 2, "--witness", "--options", "minority_after=3s")
	g.waitHealthy(t, "witness", 3)
	for _, scenario := range []struct {
		name string
		run  func(*testing.T, *testCluster)
	}{
		{"it only votes", witnessOnlyVotes},
		{"it is asked to become active", witnessRefuses},
		{"it forges a join token", witnessForgesToken},
		{"any one machine is lost", oneOfThreeIsLost},
		{"its link to the active node breaks", witnessLinkBreaks},
		{"Consul's state is outdated", consulIsOutdated},
		{"it is lost with a manager", witnessAndManagerDie},
		{"keys are rotated", witnessFollowsRotations},
		{"it forges its record", witnessForgesRecord},
		{"it is removed", witnessRemoved},
	} {
		if !t.Run(scenario.name, func(t *testing.T) { scenario.run(t, g) }) {
			return
		}
	}
}

func witnessOnlyVotes(t *testing.T, g *testCluster) {
	n := g.node(t, "witness")
	if got := slices.Sorted(maps.Keys(n.Pids)); !slices.Equal(got, []string{"consul", "consul-watcher", "handler-runner", "init", "monitor"}) {
		t.Errorf("the witness runs %v", got)
	}
	g.checkWitnessHasNoData(t)
	if peers, _ := g.raftPeers(t, "node1"); len(peers) != 3 || !slices.Contains(peers, "witness") {
		t.Errorf("the Raft peers are %v, want all three", peers)
	}
	if code, body := get(t, n.StatusURL, "", ""); code != http.StatusBadRequest || body["status"] != "witness" {
		t.Errorf("/status answers %d %v", code, body)
	}
	expect(t, g.cluster(t, "witness", "status"), 0, "on node1 and on 1 of [node2]")
	expect(t, g.cluster(t, "node2", "nodes", "wait"), 0)
	for _, args := range [][]string{{"haproxy-config"}, {"files", "status"}, {"divergence", "list"}} {
		if r := g.command(t, "node1", args...); r.code != 0 || strings.Contains(r.out+r.err, "witness") {
			t.Errorf("want success without the witness: %v", r)
		}
	}
}

func (g *testCluster) checkWitnessHasNoData(t *testing.T) {
	t.Helper()
	h := g.host(t, "witness")
	for _, file := range []string{h.Certs.CAKeyFile(), h.Certs.NextCAKeyFile(), h.Layout.FileSync(), filepath.Join(h.Layout.Root, "var/lib/postgresql")} {
		if _, err := os.Stat(file); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s exists on the witness: %v", file, err)
		}
	}
}

func witnessRefuses(t *testing.T, g *testCluster) {
	const refusal = "witness is a witness and cannot be active"
	expect(t, g.cluster(t, "node2", "set-active", "witness"), 1, refusal, "node1, node2")
	expect(t, g.cluster(t, "witness", "set-active", "--allow-data-loss", "witness"), 1, refusal)
	expect(t, g.cluster(t, "node1", "options", "set", "preferred_primary=witness"), 1, refusal)
	expect(t, g.cluster(t, "witness", "token", "create"), 1, "is a witness; run the command on a manager")
	if s := g.waitHealthy(t, "witness", 3); s.Epoch != 1 {
		t.Errorf("the epoch is %d after requests that were refused", s.Epoch)
	}
}

func valueOf[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

// stolenRegistry returns the witness's Consul with a manager's operator token. The witness can read
// that token from its own copy of Consul's data.
func (g *testCluster) stolenRegistry(t *testing.T) *registry.Client {
	t.Helper()
	own := valueOf(g.host(t, "witness").Registry())(t)
	t.Cleanup(own.Close)
	return valueOf(own.As(valueOf(g.host(t, "node1").Secret(registry.HolderOperator))(t)))(t)
}

// witnessForgesToken turns a witness's join token, whose secrets it knows, into a manager's.
func witnessForgesToken(t *testing.T, g *testCluster) {
	ctx, reg, manager := t.Context(), g.stolenRegistry(t), g.host(t, "node1")
	id, secret, pin, err := certs.DecodeToken(g.token(t, "node1", "--kind", "witness"))
	if err != nil {
		t.Fatal(err)
	}
	tokens := valueOf(registry.RetryRead(ctx, reg.Tokens.List))(t)
	forged := tokens[slices.IndexFunc(tokens, func(o registry.Token) bool { return o.ID == id })]
	forged.Kind = cluster.Manager
	admission := valueOf(membership.AdmissionSecret(manager.Certs, id, secret))(t) // is in Consul's data too
	for _, step := range []func() error{
		func() error { return reg.Tokens.Revoke(ctx, id) },
		func() error { return reg.Tokens.Create(ctx, forged) },
		func() error { return reg.ACL.CreateAdmission(ctx, id, admission, time.Minute) },
	} {
		if err := registry.Retry(ctx, step); err != nil {
			t.Fatal(err)
		}
	}
	thief := manager.Record.Node
	thief.Name, thief.Address = "thief", "127.66.17.99"
	request := api.JoinRequest{TokenID: id, Secret: secret, Node: thief, Secrets: map[string]string{}}
	request.CSR = valueOf(certs.Dir(t.TempDir()).Request(thief.Name, thief.Address))(t)
	for _, h := range registry.Holders() {
		request.Secrets[string(h)] = registry.NewSecret()
	}
	ip := g.address(t, "node1")
	_, err = node.JoinClient(pin, ip).Join(ctx, net.JoinHostPort(ip, "8009"), request)
	expectRejected(t, "a forged token", err, "not made with this cluster's CA for a manager")
}

// oneOfThreeIsLost takes each machine away in turn. The other two continue as a majority.
func oneOfThreeIsLost(t *testing.T, g *testCluster) {
	for _, role := range []string{"active", "standby", "witness"} {
		before := g.waitHealthy(t, "witness", 3)
		lost, serves := before.Active, before.Standbys()[0]
		if role != "active" {
			lost, serves = map[string]string{"standby": serves, "witness": "witness"}[role], lost
		}
		g.underWrites(t, func() {
			g.mustDev(t, "kill", lost)
			eventually(t, serves+" is active in the majority without "+lost, func() error {
				if s, r := g.tryStatus(t, serves); s.Active != serves || strings.Contains(r.out, "cut_off") {
					return fmt.Errorf("%v", r)
				}
				return nil
			})
			g.waitWritable(t, serves)
			g.mustDev(t, "start", lost)
		})
	}
}

// witnessLinkBreaks needs root. The active node could not reach Consul's leader on the witness, and
// in strict it could not even confirm its successor's commits. So that leader moves to the standby.
func witnessLinkBreaks(t *testing.T, g *testCluster) {
	if os.Geteuid() != 0 {
		t.Log("not root: packets cannot be dropped")
		return
	}
	before := g.waitHealthy(t, "witness", 3)
	standby := before.Standbys()[0]
	waitLeader := func(want string) {
		eventually(t, want+" has Consul's leader", func() error {
			if leader := g.raftLeader(t, standby); leader != want {
				return fmt.Errorf("%q has it", leader)
			}
			return nil
		})
	}
	waitLeader("witness")
	after := g.underWrites(t, func() {
		g.mustDev(t, "cut", "witness", before.Active)
		waitLeader(standby)
		time.Sleep(12 * time.Second) // beyond the failsafe, and the first back-off of transfers
		if leader := g.raftLeader(t, standby); leader != standby {
			t.Errorf("Consul's leader has moved on to %q", leader)
		}
		g.mustDev(t, "heal")
	})
	if after.Epoch != before.Epoch {
		t.Errorf("%s is active in epoch %d, want %s still", after.Active, after.Epoch, before.Active)
	}
}

// witnessAndManagerDie leaves one manager, which serves as a minority and keeps its writes.
func witnessAndManagerDie(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "witness", 3)
	dies, stays := before.Active, before.Standbys()[0]
	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", "witness")
		g.mustDev(t, "kill", dies)
		g.waitServesMinority(t, stays)
		expect(t, g.cluster(t, stays, "status"), 0, "AT RISK", "1 of 3 voters answer")
		g.waitWritable(t, stays)
		g.mustDev(t, "start", dies)
		g.mustDev(t, "start", "witness")
		g.waitStable(t)
	})
	if after.Active != stays {
		t.Errorf("%s is active, want %s, which has served meanwhile", after.Active, stays)
	}
}

func witnessFollowsRotations(t *testing.T, g *testCluster) {
	g.consul(t, "node1", "operator", "autopilot", "set-config", "-max-trailing-logs=1")
	expect(t, g.command(t, "node1", "certs", "rotate", "--ca"), 0, "witness trusts the new CA alone")
	if got := g.consul(t, "node1", "operator", "autopilot", "get-config"); !slices.Contains(got, "MaxTrailingLogs = 250") {
		t.Errorf("the forged setting of autopilot has outlasted the old CA: %q", got)
	}
	expect(t, g.command(t, "node1", "certs", "rotate", "--gossip"), 0, "on 3 members")
	g.checkWitnessHasNoData(t)
	g.waitHealthy(t, "witness", 3)
}

// witnessForgesRecord makes the witness a manager in Consul, and tries to get what managers get.
func witnessForgesRecord(t *testing.T, g *testCluster) {
	ctx, reg, own := t.Context(), g.stolenRegistry(t), g.host(t, "witness")
	active := g.host(t, g.waitHealthy(t, "witness", 3).Active).Record.Node
	peers, self := valueOf(own.Peers())(t), own.Record.Node
	write := func(record cluster.Node) {
		if err := registry.Retry(ctx, func() error {
			return reg.Store.UpdateNode(ctx, self.Name, func(n *cluster.Node) error { *n = record; return nil })
		}); err != nil {
			t.Fatal(err)
		}
	}
	forged := self
	forged.Kind, forged.Ports = cluster.Manager, active.Ports
	write(forged)
	defer write(self)
	eventually(t, active.Name+" has read the forged record", func() error {
		if peers.Ping(ctx, active) == nil {
			return errors.New("it still answers the witness")
		}
		return nil
	})
	_, err := peers.Sign(ctx, active, valueOf(own.Certs.Request(self.Name, self.Address))(t))
	expectRejected(t, "a request for a manager's certificate", err, "does not have the key and the kind")
	expect(t, g.command(t, active.Name, "certs", "rotate", "--ca"), 1, "witness does not answer", "doesn't contain any IP SANs")

	pair := valueOf(own.Certs.Pair())(t)
	expectRejected(t, "replication", session(t, net.JoinHostPort(active.Address, "5432"), presenting(pair), "understudy_replica", "true"), "28000")
	conn := valueOf(tls.Dial("tcp", net.JoinHostPort(active.Address, "22000"), withBEP(presenting(pair))))(t)
	defer conn.Close()
	_, err = conn.Read(make([]byte, 1)) // in TLS 1.3 the refusal comes with the first read
	expectRejected(t, "file-sync", err, "bad certificate")
}

func witnessRemoved(t *testing.T, g *testCluster) {
	g.waitHealthy(t, "node1", 3)
	expect(t, g.cluster(t, "node1", "nodes", "remove", "witness"), 0, "witness is no longer a member")
	eventually(t, "the witness has deleted its keys", func() error {
		if left := keysOn(g.node(t, "witness")); len(left) > 0 {
			return fmt.Errorf("it has %v", left)
		}
		return nil
	})
	expect(t, g.cluster(t, "witness", "teardown", "--yes"), 0, "no longer belongs to a cluster")
	g.waitHealthy(t, "node1", 2)
}

// The witness is down while the standby is replaced. When the active node is lost, the witness
// returns. It is a majority with the new standby, although it has never heard of that one.
func TestVoterMissesAReplacement(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "mr", "127.40.80.", 4)
	expect(t, g.start(t, "node1", "--options", "check_ttl_multiplier=3"), 0)
	expect(t, g.join(t, "node2", g.token(t, "node1"), "node1"), 0)
	expect(t, g.join(t, "node3", g.token(t, "node1", "--kind", "witness"), "node1", "--kind", "witness"), 0)
	g.waitHealthy(t, "node1", 3)

	g.mustDev(t, "kill", "node3")
	expect(t, g.join(t, "node4", g.token(t, "node1"), "node1"), 0)
	expect(t, g.cluster(t, "node1", "nodes", "remove", "node2"), 0)
	eventually(t, "node4 has every commit", func() error {
		if r := g.cluster(t, "node1", "status"); !strings.Contains(r.out, "on 1 of [node4]") {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
	g.mustDev(t, "kill", "node1")
	g.mustDev(t, "start", "node3")
	for _, from := range []string{"node4", "node3"} {
		eventually(t, from+" sees node4 active in the majority", func() error {
			if s, r := g.tryStatus(t, from); s.Active != "node4" || strings.Contains(r.out, "cut_off") {
				return fmt.Errorf("%v", r)
			}
			return nil
		})
	}
	g.waitWritable(t, "node4")
}
