package e2e

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
)

// The CA is replaced under a writer, by a command that is killed midway and repeated. Afterwards no
// certificate of the old CA is accepted.
func TestNewCA(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "ca", "127.40.36.11", 2, "--runners", "1")
	g.waitHealthy(t, "node1", 3)
	all := []string{"node1", "node2", "runner1"}
	was, token, before := g.trustedCAs(t, "node1"), g.token(t, "node1"), g.certificates(t, "node1")
	old, ofPostgres := g.stolenCert(t, "node2"), g.databaseKey(t, "node2")

	g.mustDev(t, "kill", "runner1")
	expect(t, g.command(t, "node1", "certs", "rotate", "--ca"), 1, "runner1 does not answer", "nodes remove runner1")
	g.mustDev(t, "start", "runner1")
	g.waitHealthy(t, "runner1", 3)
	epoch := g.waitHealthy(t, "node1", 3).Epoch
	if now := g.trustedCAs(t, "node1"); fmt.Sprint(now) != fmt.Sprint(was) {
		t.Errorf("a refused rotation changed the CAs from %v to %v", was, now)
	}
	expect(t, g.command(t, "runner1", "certs", "rotate", "--ca"), 1, "is a runner", "run the command on a manager")
	expect(t, g.command(t, "node1", "certs", "rotate", "--ca", "node2"), 2, "cannot be combined with NAME")

	g.plantService(t, g.copyKeys(t, "runner1"), "node2")
	open := g.keepOpen(t, "node1", old, ofPostgres)
	var begun []certs.Info // by the first attempt
	after := g.underWrites(t, func() {
		g.killOnOutput(t, "node1", "node1 trusts both CAs", "certs", "rotate", "--ca")
		if begun = g.trustedCAs(t, "node1"); len(begun) != 2 {
			t.Fatalf("after the interrupted rotation the CAs are %v, want two", begun)
		}
		expect(t, g.command(t, "node1", "certs", "show"), 0, "(CA)", "(other CA)")
		lines := []string{"another one follows", "The cluster has a new CA", "tokens are no longer valid",
			`"If ca.key was stolen"`, "foreign services or checks on 1 node;"}
		for _, name := range all {
			lines = append(lines, name+" trusts both CAs", name+" has a new certificate", name+" trusts the new CA alone")
		}
		expect(t, g.command(t, "node1", "certs", "rotate", "--ca"), 0, lines...)
	})
	if after.Epoch != epoch {
		t.Errorf("the epoch changed from %d to %d, want no failover", epoch, after.Epoch)
	}
	for what, use := range open {
		if !isRefusal(use()) {
			t.Errorf("the old certificate still works on an open connection to %s", what)
		}
	}
	g.waitHealthy(t, "node1", 3)
	now := g.certificates(t, "node1")
	for _, name := range all {
		cas := g.trustedCAs(t, name)
		if len(cas) != 1 || cas[0].Fingerprint == was[0].Fingerprint || slices.Contains(begun, cas[0]) {
			t.Errorf("%s trusts %v, want only the new CA", name, cas)
		}
		if now[name].Fingerprint == before[name].Fingerprint {
			t.Errorf("%s still has its old certificate", name)
		}
	}
	for _, node := range []string{"node1", "node2"} {
		g.waitPresents(t, node, now[node].Fingerprint)
		g.waitPostgresCert(t, node, nil)
		g.waitRejectsCert(t, node, old)
		g.waitRejectsCert(t, node, ofPostgres)
	}
	_, _, pin, err1 := certs.DecodeToken(token)
	_, _, newPin, err2 := certs.DecodeToken(g.token(t, "node2"))
	if err1 != nil || err2 != nil || pin == newPin {
		t.Errorf("the old token pins %s and a new one %s, want different pins; %v, %v", pin, newPin, err1, err2)
	}
	// Everything reconnects.
	expect(t, g.cluster(t, "node1", "set-active", "node2"), 0)
	g.waitHealthy(t, "node2", 3)
	g.writeFile(t, "node2", "later.txt", "by the new CA")
	g.waitForFile(t, "later.txt", "by the new CA", "node1")
}

// trustedCAs returns the CAs that a node trusts.
func (g *testCluster) trustedCAs(t *testing.T, node string) []certs.Info {
	t.Helper()
	has, err := certs.Dir(config.Paths(g.node(t, node).Root).SSL).Info()
	if err != nil {
		t.Fatal(err)
	}
	return has.CAs
}

// stolenCert returns the credentials of an attacker who has copied a node's certificate and key.
func (g *testCluster) stolenCert(t *testing.T, node string) tls.Certificate {
	t.Helper()
	pair, err := certs.Dir(config.Paths(g.node(t, node).Root).SSL).Pair()
	if err != nil {
		t.Fatal(err)
	}
	return pair
}

// keepOpen connects to the servers of a node. Each returned function uses one open connection.
func (g *testCluster) keepOpen(t *testing.T, node string, forAPI, forPostgres tls.Certificate) map[string]func() error {
	t.Helper()
	address := g.node(t, node).Address
	showing := func(cert tls.Certificate) *tls.Config {
		return &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{cert}}
	}
	client, server := api.NewClient(showing(forAPI)), g.host(t, node).Record.Node
	open := map[string]func() error{"the API": func() error { return client.Ping(limited(t), server) }}
	for replication, query := range map[string]string{"true": "IDENTIFY_SYSTEM", "false": "select 1"} {
		c, err := pgconn.ParseConfig(fmt.Sprintf("postgresql://%s@%s/postgres?sslmode=disable&replication=%s", pgrepl.ReplicaRole, address, replication))
		if err != nil {
			t.Fatal(err)
		}
		c.TLSConfig = showing(forPostgres)
		conn, err := pgconn.ConnectConfig(limited(t), c)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Conn().Close() })
		open["PostgreSQL, replication="+replication] = func() error {
			_, err := conn.Exec(limited(t), query).ReadAll()
			return err
		}
	}
	for what, use := range open {
		expectAccepted(t, "a member, at "+what+",", use())
	}
	return open
}

// waitRejectsCert waits until no server of a node accepts a certificate any more.
func (g *testCluster) waitRejectsCert(t *testing.T, node string, cert tls.Certificate) {
	t.Helper()
	n := g.node(t, node)
	conf := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"bep/1.0", "http/1.1"},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }}
	shows := func(port string, first ...byte) error {
		conn, err := net.DialTimeout("tcp", net.JoinHostPort(n.Address, port), dialTimeout)
		if err != nil {
			return err
		}
		defer conn.Close()
		if err := conn.SetDeadline(time.Now().Add(dialTimeout)); err != nil {
			return err
		}
		if _, err := conn.Write(first); err != nil {
			return err
		}
		_, err = tls.Client(conn, conf).Read(make([]byte, 1))
		return err
	}
	plain := conf.Clone()
	plain.NextProtos = nil
	for what, connect := range map[string]func() error{
		"the API":          func() error { return shows("8009") },
		"Consul":           func() error { return shows("8500") },
		"Consul's servers": func() error { return shows("8300", consulTLS) },
		"Syncthing":        func() error { return shows("22000") },
		"PostgreSQL": func() error {
			return session(t, net.JoinHostPort(n.Address, "5432"), plain, pgrepl.ReplicaRole, "true")
		},
	} {
		eventually(t, what+" of "+node+" refuses what the old CA signed", func() error {
			err := connect()
			if err == nil || !strings.Contains(err.Error(), certUnknown) && !strings.Contains(err.Error(), certBad) {
				return fmt.Errorf("%v", err)
			}
			return nil
		})
	}
}

// killOnOutput runs a command and kills it when it prints a given text.
func (g *testCluster) killOnOutput(t *testing.T, node, says string, args ...string) {
	t.Helper()
	command := exec.CommandContext(limited(t), filepath.Join(bin, "understudy"), append([]string{"--root", filepath.Join(g.dir, node)}, args...)...)
	command.Stderr = os.Stderr
	output, err := command.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	seen := false
	for lines := bufio.NewScanner(output); !seen && lines.Scan(); {
		seen = strings.Contains(lines.Text(), says)
	}
	_ = command.Process.Kill()
	_ = command.Wait()
	if !seen {
		t.Fatalf("the command did not print %q", says)
	}
}
