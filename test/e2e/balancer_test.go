package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/haproxy/haproxytest"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
	"github.com/understudy-ha/understudy/test/rig"
)

// The load balancer of these tests.
const (
	balancer             = "127.66.7.99"
	balancerWeb          = "http://" + balancer + ":8080"
	majorityOnlyBalancer = "127.66.7.98" // with --majority-only
	balancerDSN          = "postgresql://postgres@" + balancer + ":5432/postgres?sslmode=disable"
	readOnlyDSN          = "postgresql://postgres@" + balancer + ":5433/postgres?sslmode=disable"
	balancerArgs         = "haproxy-config --bind " + balancer + " --port 8080"
)

// TestClientsFindTheActive tests failovers from the clients' point of view. They find the active
// node through a real HAProxy, through Consul's DNS, or by asking any node.
func TestClientsFindTheActive(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "lb", "127.66.7.11", 3, "--runners", "1", "--options", "minority_after=3s")
	g.waitHealthy(t, "node1", 4)
	for _, scenario := range []struct {
		name string
		run  func(*testing.T, *testCluster)
	}{
		{"haproxy-config prints the same on every member", sameConfigEverywhere},
		{"PostgreSQL dies on the active node", clientsSurvive},
		{"the active node is frozen", frozenSessionsClose},
		{"only a minority is left", minorityLeft},
		{"over HTTPS, with a password", checksWithPassword},
	} {
		if !t.Run(scenario.name, func(t *testing.T) { scenario.run(t, g) }) {
			return
		}
	}
}

// startHAProxy starts HAProxy with the output of haproxy-config on a node.
func (g *testCluster) startHAProxy(t *testing.T, node string, more ...string) {
	t.Helper()
	haproxytest.Start(t, g.haproxyConfig(t, node, more...))
}

func (g *testCluster) haproxyConfig(t *testing.T, node string, more ...string) string {
	t.Helper()
	r := g.runHAProxyConfig(t, node, more...)
	if r.code != 0 || r.err != "" {
		t.Fatal(r)
	}
	return r.out
}

func (g *testCluster) runHAProxyConfig(t *testing.T, node string, more ...string) result {
	t.Helper()
	args := append([]string{"--root", filepath.Join(g.dir, node)}, strings.Fields(balancerArgs)...)
	return understudy(t, filepath.Join(bin, "understudy"), append(args, more...)...)
}

// sameConfigEverywhere checks that every member prints the same configuration, without the runner.
func sameConfigEverywhere(t *testing.T, g *testCluster) {
	text := g.haproxyConfig(t, "node1")
	for _, n := range g.nodes {
		if here := g.haproxyConfig(t, n.Name); here != text {
			t.Errorf("%s prints a different configuration than node1:\n%s", n.Name, here)
		}
		if balanced := strings.Contains(text, "server "+n.Name+" "+n.Address+":8080"); balanced != (n.Kind == cluster.Manager) {
			t.Errorf("%s (%s) is in the configuration: %v, want only managers", n.Name, n.Kind, balanced)
		}
	}
	haproxytest.Check(t, text)
	haproxytest.Check(t, g.haproxyConfig(t, "node2", "--plain"))
	expect(t, g.runHAProxyConfig(t, "node2", "--port", "5432"), 2, "port 5432 of the load balancer is given twice")
}

// queryBalancer runs a query through the load balancer and returns its result as text.
func queryBalancer(t *testing.T, dsn, query string) (v string, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	conn, err := pgx.Connect(ctx, dsn)
	if err != nil {
		return "", err
	}
	defer conn.Close(ctx)
	err = conn.QueryRow(ctx, query).Scan(&v)
	return v, err
}

// postNote writes a note through the load balancer.
func postNote(t *testing.T, text string) error {
	t.Helper()
	return postNoteTo(t, balancerWeb, text)
}

func postNoteTo(t *testing.T, web, text string) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	form := strings.NewReader(url.Values{"text": {text}}.Encode())
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, web+"/notes", form)
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	request.Close = true // the plain configuration does not move open sessions
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if body, err := io.ReadAll(response.Body); err != nil || response.StatusCode/100 != 2 {
		return fmt.Errorf("%s: %s: %w", response.Status, body, err)
	}
	return nil
}

// clientsSurvive kills the primary while clients write through the load balancer: rows to
// PostgreSQL, and notes to the application.
func clientsSurvive(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 4)
	g.startHAProxy(t, "node1")
	g.waitDiscoverable(t, before)
	g.waitReadersOnStandbys(t, before)
	var notes []string
	eventually(t, "the application is reached", func() error { return postNote(t, "before") })
	notes = append(notes, "before")
	w := startWriterTo(t, []probe.Target{{Node: "balancer", DSN: balancerDSN}})
	began := time.Now()
	g.mustDev(t, "kill", before.Active, "postgres")
	renamed := make(chan time.Duration, 1)
	go func() {
		renamed <- timeUntilDNSChanges(g.dns(before.Standbys()[0]), g.node(t, before.Active).Address, began)
	}()
	eventually(t, "the application is reached again", func() error {
		err := postNote(t, "after "+strconv.Itoa(len(notes)))
		if err == nil {
			notes = append(notes, "after "+strconv.Itoa(len(notes)))
		}
		return err
	})
	after := g.waitHealthy(t, before.Standbys()[0], 4)
	if after.Active == before.Active {
		t.Errorf("%s is active again, want a failover", before.Active)
	}
	w.waitForMore(t)
	j := w.end(t)
	t.Logf("the outage through HAProxy was %s; DNS returned the new active node %s after the kill", j.Longest(began, time.Now()).Length().Round(time.Millisecond), (<-renamed).Round(time.Millisecond))
	g.verifyRows(t, after, j)
	g.waitDiscoverable(t, after)
	g.waitReadersOnStandbys(t, after)
	_, all := listNotes(t, balancerWeb+"/notes")
	for _, n := range notes {
		if !slices.Contains(all, n) {
			t.Errorf("note %q is missing from %v", n, all)
		}
	}
}

// listNotes returns the texts of all notes.
func listNotes(t *testing.T, url string) (code int, texts []string) {
	t.Helper()
	response, err := http.Get(url)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	var notes []struct{ Text string }
	if err := json.NewDecoder(response.Body).Decode(&notes); err != nil {
		t.Fatal(err)
	}
	for _, n := range notes {
		texts = append(texts, n.Text)
	}
	return response.StatusCode, texts
}

// waitReadersOnStandbys waits until readers reach every standby and no other node.
func (g *testCluster) waitReadersOnStandbys(t *testing.T, s rig.Status) {
	t.Helper()
	var standbys []string
	for _, name := range s.Standbys() {
		standbys = append(standbys, g.address(t, name))
	}
	slices.Sort(standbys)
	eventually(t, "readers are on the standbys", func() error {
		seen := map[string]bool{}
		for range 8 {
			address, err := queryBalancer(t, readOnlyDSN, "select host(inet_server_addr()) || ' ' || pg_is_in_recovery()")
			if err != nil {
				return err
			}
			seen[address] = true
		}
		for _, a := range standbys {
			if len(seen) != len(standbys) || !seen[a+" true"] {
				return fmt.Errorf("readers reach %v, want the standbys %v", seen, standbys)
			}
		}
		return nil
	})
}

// waitRoutedTo waits until the load balancer routes to a node's database. Right after it starts,
// HAProxy briefly treats every node as active.
func (g *testCluster) waitRoutedTo(t *testing.T, node string) {
	t.Helper()
	eventually(t, "the database of "+node+" is reached", func() error {
		address, err := queryBalancer(t, balancerDSN, "select host(inet_server_addr())")
		if err == nil && address != g.address(t, node) {
			err = fmt.Errorf("the database at %s answers instead", address)
		}
		return err
	})
}

// dns returns the DNS address of a node's Consul.
func (g *testCluster) dns(node string) string {
	for _, n := range g.nodes {
		if n.Name == node {
			return registry.AgentConfig{Address: n.Address}.DNSAddress()
		}
	}
	return ""
}

// timeUntilDNSChanges waits until DNS returns a single active node other than former, and returns
// how long that took.
func timeUntilDNSChanges(dns, former string, began time.Time) time.Duration {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	for ctx.Err() == nil {
		if list, err := registrytest.Lookup(ctx, dns, cluster.RoleActive); err == nil && len(list) == 1 && list[0] != former {
			break
		}
		time.Sleep(5 * time.Millisecond)
	}
	return time.Since(began)
}

// waitDiscoverable waits until every node reports the active node, both in DNS and when asked
// directly.
func (g *testCluster) waitDiscoverable(t *testing.T, s rig.Status) {
	t.Helper()
	roles := map[cluster.Role][]string{}
	for _, n := range g.nodes {
		role := cluster.RoleStandby
		switch {
		case n.Name == s.Active:
			role = cluster.RoleActive
		case n.Kind == cluster.Runner:
			role = cluster.RoleRunner
		}
		roles[role] = append(roles[role], n.Address)
	}
	for _, n := range g.nodes {
		eventually(t, "DNS on "+n.Name+" returns the nodes of each role", func() error {
			for role, addresses := range roles {
				slices.Sort(addresses)
				if got, err := registrytest.Lookup(limited(t), g.dns(n.Name), role); err != nil || !slices.Equal(got, addresses) {
					return fmt.Errorf("%s is %v, not %v: %w", registry.DNSName(role), got, addresses, err)
				}
			}
			return nil
		})
		eventually(t, n.Name+" redirects clients to the active node", func() error {
			if code, body := get(t, strings.Replace(n.StatusURL, "/status", "/active", 1), "", ""); code != http.StatusOK || body["node"] != s.Active {
				return fmt.Errorf("%d %v", code, body)
			}
			if node, err := activeOverHTTPS(n); err != nil || node != s.Active {
				return fmt.Errorf("over HTTPS: %q, %w", node, err)
			}
			return nil
		})
	}
}

// activeOverHTTPS asks a node's API for the active node, as a client that trusts the cluster's CA.
func activeOverHTTPS(n dev.NodeInfo) (node string, err error) {
	ca, err := certs.Dir(config.Paths(n.Root).SSL).CA()
	if err != nil {
		return "", err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}, Timeout: 5 * time.Second}
	defer client.CloseIdleConnections()
	response, err := client.Get(n.APIURL + "/active")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	var output struct{ Node string }
	err = json.NewDecoder(response.Body).Decode(&output)
	return output.Node, err
}

// frozenSessionsClose freezes the active node while a client waits for an answer. The load balancer
// must close the session, because the frozen node cannot.
func frozenSessionsClose(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 4)
	g.startHAProxy(t, "node2")
	g.waitReadersOnStandbys(t, before) // proves that it has checked every node
	ctx, cancel := context.WithTimeout(t.Context(), 3*waitTimeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, balancerDSN)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(ctx)
	var address string
	if err := conn.QueryRow(ctx, "select host(inet_server_addr())").Scan(&address); err != nil || address != g.address(t, before.Active) {
		t.Fatalf("connected to the database at %s, want %s: %v", address, g.address(t, before.Active), err)
	}
	ended := make(chan error, 1)
	go func() {
		_, err := conn.Exec(ctx, "select pg_sleep(3600)")
		ended <- err
	}()
	began := time.Now()
	g.mustDev(t, "freeze", before.Active)
	select {
	case err := <-ended:
		t.Logf("the session ended %s after the freeze began: %v", time.Since(began).Round(time.Millisecond), err)
	case <-time.After(waitTimeout):
		t.Error("the session to the frozen node is still open")
	}
	g.waitFailover(t, before)
	s, _ := g.tryStatus(t, before.Standbys()[0])
	g.waitRoutedTo(t, s.Active)
	g.mustDev(t, "thaw", before.Active)
	if after := g.waitHealthy(t, before.Standbys()[0], 4); after.Active == before.Active {
		t.Errorf("%s is active again, want a failover", before.Active)
	}
}

// minorityLeft takes two of three nodes down, so that the last one serves as a minority. Clients
// reach it, except through a load balancer with --majority-only. DNS returns no active node.
func minorityLeft(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 4)
	stays := before.Standbys()[0]
	g.startHAProxy(t, "node1")
	g.startHAProxy(t, "node1", "--majority-only", "--bind", majorityOnlyBalancer)
	strictWeb := "http://" + majorityOnlyBalancer + ":8080"
	eventually(t, "the application is reached", func() error { return errors.Join(postNote(t, "before"), postNoteTo(t, strictWeb, "before")) })
	g.mustDev(t, "kill", before.Standbys()[1])
	g.mustDev(t, "kill", before.Active)
	g.waitServesMinority(t, stays)
	eventually(t, "the application of the minority is reached", func() error { return postNote(t, "at risk") })
	g.waitRoutedTo(t, stays)
	if err := postNoteTo(t, strictWeb, "not at risk"); err == nil {
		t.Error("--majority-only has sent a client to the minority")
	}
	if code, body := get(t, "http://"+g.address(t, stays)+":8008/active", "", ""); code != http.StatusOK || body["node"] != stays || body["at_risk"] != true {
		t.Errorf("/active on the minority's active node returned %d %v, want 200, its name and at_risk", code, body)
	}
	eventually(t, "DNS returns no active node", func() error {
		if list, err := registrytest.Lookup(limited(t), g.dns(stays), cluster.RoleActive); err == nil {
			return fmt.Errorf("DNS returns %v", list)
		}
		return nil
	})
	g.mustDev(t, "start", before.Standbys()[1])
	g.mustDev(t, "start", before.Active)
	g.waitStable(t)
	after := g.waitHealthy(t, stays, 4)
	g.waitDiscoverable(t, after)
	eventually(t, "the application is reached again", func() error { return errors.Join(postNote(t, "after"), postNoteTo(t, strictWeb, "after")) })
}

// checksWithPassword protects /status with a password, and makes the load balancer check over
// HTTPS.
func checksWithPassword(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 4)
	for _, n := range g.nodes {
		if err := os.WriteFile(filepath.Join(n.Root, "etc/understudy/status-password"), []byte("lb:open sesame\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		file := config.Paths(n.Root).Config
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		text = []byte(replaceLine(replaceLine(string(text), "paths:", "  paths: [/api/v3.1/status]"), "basic_auth_file:", "  basic_auth_file: /etc/understudy/status-password"))
		if err := os.WriteFile(file, text, 0o644); err != nil {
			t.Fatal(err)
		}
		g.mustDev(t, "kill", n.Name, "handler-runner")
		eventually(t, n.Name+" asks for a password", func() error {
			if code, body := get(t, n.StatusURL, "", ""); code != http.StatusUnauthorized {
				return fmt.Errorf("%d %v", code, body)
			}
			return nil
		})
	}
	if again := g.waitHealthy(t, "node1", 4); again.Epoch != s.Epoch {
		t.Errorf("the epoch changed from %d to %d, want no failover", s.Epoch, again.Epoch)
	}
	ca := certs.Dir(config.Paths(g.nodes[0].Root).SSL).CAFile()
	for name, more := range map[string][]string{"HTTPS": {"--tls", "--ca-file", ca}, "plain HTTP": nil, "the plain form": {"--plain"}} {
		t.Run(name, func(t *testing.T) {
			g.startHAProxy(t, "node3", more...)
			if name != "the plain form" {
				g.waitReadersOnStandbys(t, s)
			}
			eventually(t, "the application on the active node is reached", func() error { return postNote(t, name) })
			g.waitRoutedTo(t, s.Active)
		})
	}
}
