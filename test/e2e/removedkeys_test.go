package e2e

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/certs/certstest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// keysOn lists the files of a node that hold a secret of the cluster. Consul's data holds the
// gossip key, and on a manager the tokens of all nodes.
func keysOn(n dev.NodeInfo) (files []string) {
	l := config.Paths(n.Root)
	for _, pattern := range []string{
		l.SSL + "/*", l.ConsulConfig(), l.ConsulData() + "/*", n.Root + "/etc/postgresql/*/main/understudy/*.pem",
	} {
		found, _ := filepath.Glob(pattern)
		files = append(files, found...)
	}
	return files
}

// copiedKeys is what an attacker has copied from a node before its removal.
type copiedKeys struct {
	name     string
	dir      certs.Dir
	node     tls.Certificate
	database tls.Certificate // on a runner, the same as node
	tokens   registry.Secrets
}

func (g *testCluster) copyKeys(t *testing.T, name string) copiedKeys {
	t.Helper()
	h := g.host(t, name)
	k := copiedKeys{name: name, dir: certs.Dir(t.TempDir()), node: g.stolenCert(t, name)}
	err := os.CopyFS(string(k.dir), os.DirFS(h.Layout.SSL))
	if err == nil {
		k.tokens, err = h.MakeSecrets() // reads them
	}
	if err != nil {
		t.Fatal(err)
	}
	if k.database = k.node; h.Record.Node.Kind == cluster.Manager {
		k.database = g.databaseKey(t, name)
	}
	return k
}

// waitRejectsRemoved waits until PostgreSQL, the API, file-sync and Consul on a member refuse the
// certificates and tokens of a removed node.
func (g *testCluster) waitRejectsRemoved(t *testing.T, member string, k copiedKeys) {
	t.Helper()
	at := g.node(t, member)
	port := func(p string) *portClients { return &portClients{g: g, target: at, port: p} }
	refuses := func(server string, try func() error, words ...string) {
		t.Helper()
		eventually(t, server+" on "+member+" refuses "+k.name, func() error {
			err := try()
			for _, w := range words {
				if err != nil && strings.Contains(err.Error(), w) {
					return nil
				}
			}
			return fmt.Errorf("the attempt returned %v", err)
		})
	}
	refuses("PostgreSQL", func() error {
		return session(t, net.JoinHostPort(at.Address, "5432"), presenting(k.database), pgrepl.ReplicaRole, "true")
	}, "certificate authentication failed")
	refuses("the API", func() error { return port("8009").call(presenting(k.node), "GET", "/api/v1/node", "") }, "was removed")
	refuses("file-sync", func() error { return port("22000").dial(withBEP(presenting(k.node)), sendHello) }, "EOF", "reset by peer")
	for _, h := range registry.Holders() {
		// Without the right to read a key, Consul answers 403.
		path := "/v1/kv/understudy/elected?token=" + k.tokens[h]
		refuses("Consul", func() error { return port("8500").call(presenting(k.node), "GET", path, "") }, "403")
	}
}

// checkRejectsOldKeys checks that no server of a member accepts the copied keys after a rotation.
func (g *testCluster) checkRejectsOldKeys(t *testing.T, member string, k copiedKeys) {
	t.Helper()
	g.waitRejectsCert(t, member, k.node)
	g.waitRejectsCert(t, member, k.database)
	at := g.node(t, member)
	if _, err := k.dir.CAKey(); err == nil {
		forged, err := certstest.Issue(t, k.dir, member, at.Address, cluster.Manager).Pair()
		if err != nil {
			t.Fatal(err)
		}
		g.waitRejectsCert(t, member, forged)
	}
	key, err := k.dir.GossipKey()
	if err != nil {
		t.Fatal(err)
	}
	expectRejected(t, "the gossip key of "+k.name, (&portClients{g: g, target: at, port: "8301"}).pingGossip(key), "timeout")
}

// replicate opens a replication connection to a member. It needs no slot.
func (g *testCluster) replicate(t *testing.T, member string, k copiedKeys) *pgconn.PgConn {
	t.Helper()
	conf, err := pgconn.ParseConfig(fmt.Sprintf("host=%s user=%s replication=true sslmode=disable", g.address(t, member), pgrepl.ReplicaRole))
	if err != nil {
		t.Fatal(err)
	}
	conf.TLSConfig = presenting(k.database)
	conn, err := pgconn.ConnectConfig(limited(t), conf)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Conn().Close() })
	return conn
}

// removeLostHost removes a manager that is offline, and whose keys an attacker has. The first of
// the other managers runs the command.
func (g *testCluster) removeLostHost(t *testing.T, lost string, others ...string) copiedKeys {
	t.Helper()
	keys, by := g.copyKeys(t, lost), others[0]
	open := map[string]*pgconn.PgConn{}
	for _, member := range others {
		open[member] = g.replicate(t, member, keys)
	}
	g.mustDev(t, "kill", lost)
	r := g.cluster(t, by, "nodes", "remove", lost)
	for _, member := range others {
		eventually(t, member+" ends the replication connection of "+lost, func() error {
			if _, err := open[member].Exec(limited(t), "IDENTIFY_SYSTEM").ReadAll(); !isRefusal(err) {
				return errors.New("the connection is still open")
			}
			return nil
		})
		g.waitRejectsRemoved(t, member, keys)
	}
	expect(t, r, 0, lost+" is no longer a member", "nodes remove --rotate-keys "+lost)
	return keys
}

// plantService registers a service on another node, with the keys of a runner.
func (g *testCluster) plantService(t *testing.T, k copiedKeys, on string) {
	t.Helper()
	planted := fmt.Sprintf(`{"Node": %q, "SkipNodeUpdate": true, "Service": {"ID": "planted", "Service": "runners"}}`, on)
	consul := &portClients{g: g, target: g.node(t, k.name), port: "8500"}
	must(t, consul.call(presenting(k.node), "PUT", "/v1/catalog/register?token="+k.tokens[registry.HolderHandlerRunner], planted))
}

// removeWithRotation removes a runner and replaces the keys. That also locks out a manager that was
// removed earlier, and has been offline since.
func (g *testCluster) removeWithRotation(t *testing.T, runner, by string, lost copiedKeys) {
	t.Helper()
	keys := g.copyKeys(t, runner)
	expect(t, g.cluster(t, by, "nodes", "remove", "--rotate-keys", by), 2, "another manager")
	g.plantService(t, keys, by)
	expect(t, g.cluster(t, by, "nodes", "remove", "--rotate-keys", runner), 0,
		runner+" is no longer a member", "foreign services or checks on 1 node;", "a new CA and a new gossip key")
	g.mustDev(t, "start", lost.name)
	h := g.host(t, lost.name)
	due := time.Now().Add(h.Record.Options().Duration("minority_after") + 2*time.Second)
	g.waitKnowsRemoval(t, runner, by)
	g.checkRejectsOldKeys(t, by, keys)
	g.checkRejectsOldKeys(t, by, lost)

	// The lost host cannot learn of its removal any more. It must not serve as a minority.
	eventually(t, lost.name+" stays isolated", func() error {
		if v := h.Verdict(); v.Verdict != cluster.Isolated || v.At.Before(due) {
			return fmt.Errorf("%+v", v)
		}
		return nil
	})
}

// A member that cannot read Consul still accepts a removed node. The command must say so.
func TestRemovalNamesAMemberWithoutConsul(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "rm", "127.40.26.11", 2, "--runners", "2")
	g.waitHealthy(t, "node1", 4)
	keys := g.copyKeys(t, "runner2")
	askRunner1 := func() error {
		api := &portClients{g: g, target: g.node(t, "runner1"), port: "8009"}
		return api.call(presenting(keys.node), "GET", "/api/v1/node", "")
	}

	must(t, g.units("runner1").Stop(limited(t), "understudy-consul.service"))
	r := g.cluster(t, "node1", "nodes", "remove", "runner2")
	expectAccepted(t, "runner2", askRunner1())
	expect(t, r, 0, "no confirmation of the removal from runner1.")

	must(t, g.units("runner1").Start(limited(t), "understudy-consul.service"))
	eventually(t, "runner1 refuses runner2", func() error {
		if err := askRunner1(); err == nil || !strings.Contains(err.Error(), "was removed") {
			return fmt.Errorf("the attempt returned %v", err)
		}
		return nil
	})
	r = g.cluster(t, "node1", "nodes", "remove", "runner2")
	if expect(t, r, 0); strings.Contains(r.err, "no confirmation") {
		t.Errorf("all members know the removal, but the command warns: %v", r)
	}
}
