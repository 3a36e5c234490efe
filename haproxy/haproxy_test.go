package haproxy_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/certs/certstest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/haproxy"
	"github.com/understudy-ha/understudy/haproxy/haproxytest"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// soon limits every wait. No test asserts how long a wait takes.
const soon = 30 * time.Second

// The ports of the hosts, and of the load balancer.
const (
	portStatus, portAPI, portDatabase, portApplication = 8008, 8009, 5432, 8080
	portWeb, portReadOnly                              = 8081, 5433
)

// host is a fake node with the real /status. Its database and application send the host's name on
// connect, and again for every line that they receive.
type host struct {
	api.Node
	name, address string
	is            atomic.Pointer[cluster.Report]
}

func (h *host) Mode() cluster.Mode                    { return h.is.Load().Mode }
func (h *host) Report(context.Context) cluster.Report { return *h.is.Load() }

func (h *host) become(r cluster.Report) { h.is.Store(&r) }

// The states of a host.
var (
	active  = cluster.Report{State: cluster.Active, Mode: cluster.MajorityMode}
	atRisk  = cluster.Report{State: cluster.ActiveMinority, Mode: cluster.AtRiskMode}
	standby = cluster.Report{State: cluster.Standby, Streaming: true}
	fenced  = cluster.Report{State: cluster.Fenced}
)

func (h *host) node() cluster.Node {
	return cluster.Node{Name: h.name, Address: h.address, Kind: cluster.Manager,
		Ports: cluster.Ports{API: portAPI, Status: portStatus, Postgres: portDatabase}}
}

// listen serves on one port of the host until the test ends.
func (h *host) listen(t *testing.T, port int, serve func(net.Listener)) {
	t.Helper()
	l, err := net.Listen("tcp", fmt.Sprintf("%s:%d", h.address, port))
	must(t, err)
	t.Cleanup(func() { l.Close() })
	go serve(l)
}

func (h *host) greet(l net.Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			defer c.Close()
			lines := bufio.NewScanner(c)
			for ok := true; ok; ok = lines.Scan() {
				if _, err := fmt.Fprintln(c, h.name); err != nil {
					return
				}
			}
		}()
	}
}

// trio returns three fenced hosts under an address prefix like 127.21.1., and their configuration.
func trio(t *testing.T, network, basicAuth string) ([]*host, haproxy.Config) {
	t.Helper()
	c := haproxy.Config{Cluster: "c1", Bind: network + "9", Ports: []haproxy.Port{{Bind: portWeb, Node: portApplication}},
		Postgres: portDatabase, ReadOnly: portReadOnly, BasicAuth: basicAuth, Path: "/api/v3.1/status"}
	var hosts []*host
	for i, name := range []string{"alpha", "beta", "gamma"} {
		h := &host{name: name, address: fmt.Sprintf("%s%d", network, 1+i)}
		h.become(fenced)
		status := api.StatusHandler(h, api.StatusOptions{Paths: []string{c.Path}, BasicAuth: basicAuth})
		h.listen(t, portStatus, func(l net.Listener) { _ = http.Serve(l, status) })
		h.listen(t, portDatabase, h.greet)
		h.listen(t, portApplication, h.greet)
		hosts, c.Nodes = append(hosts, h), append(c.Nodes, h.node())
	}
	return hosts, c
}

// session is a connection of a client.
type session struct {
	net.Conn
	lines *bufio.Reader
	name  string // of the host at the other end
}

// connect connects to a port of the load balancer and reads which host answers.
func connect(t *testing.T, c haproxy.Config, port int) (*session, error) {
	conn, err := net.DialTimeout("tcp", fmt.Sprintf("%s:%d", c.Bind, port), soon)
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { conn.Close() })
	s := &session{Conn: conn, lines: bufio.NewReader(conn)}
	return s, s.read()
}

func (s *session) read() error {
	_ = s.SetReadDeadline(time.Now().Add(soon))
	line, err := s.lines.ReadString('\n')
	s.name = strings.TrimSpace(line)
	return err
}

// expectOpen checks that the session continues with the same host.
func (s *session) expectOpen(t *testing.T) {
	t.Helper()
	was := s.name
	if _, err := fmt.Fprintln(s, "who?"); err != nil {
		t.Fatal(err)
	}
	if err := s.read(); err != nil || s.name != was {
		t.Fatalf("the session with %s: %q, %v", was, s.name, err)
	}
}

// expectClosed waits until the load balancer has ended the session.
func (s *session) expectClosed(t *testing.T) {
	t.Helper()
	was := s.name
	err := s.read()
	var timeout net.Error
	if err == nil || errors.As(err, &timeout) && timeout.Timeout() {
		t.Fatalf("the session with %s is still open: %v", was, err)
	}
}

// waitRoutesTo waits until a port forwards to exactly these hosts, and returns a session with each.
// Without hosts, it waits until the port forwards nowhere.
func waitRoutesTo(t *testing.T, c haproxy.Config, port int, to ...string) (sessions map[string]*session) {
	t.Helper()
	const inARow = 8
	var seen string
	for deadline := time.Now().Add(soon); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		sessions, seen = map[string]*session{}, ""
		nowhere := 0
		for range inARow {
			s, err := connect(t, c, port)
			if err != nil {
				nowhere++
				seen += " " + err.Error()
				continue
			}
			sessions[s.name] = s
			seen += " " + s.name
		}
		right := len(sessions) == len(to) && (nowhere == 0 || len(to) == 0)
		for _, name := range to {
			right = right && sessions[name] != nil
		}
		if right {
			return sessions
		}
		for _, s := range sessions {
			s.Close()
		}
	}
	t.Fatalf("port %d must route to %v, but routes to%s", port, to, seen)
	return nil
}

// A partition and a failover, as the clients of the load balancer see them.
func TestFollowsTheActive(t *testing.T) {
	t.Parallel()
	hosts, c := trio(t, "127.21.1.", "")
	alpha, beta, gamma := hosts[0], hosts[1], hosts[2]
	alpha.become(active)
	beta.become(standby)
	gamma.become(standby)
	text, err := c.Full()
	must(t, err)
	haproxytest.Start(t, text)

	waitRoutesTo(t, c, portDatabase, "alpha")
	web := waitRoutesTo(t, c, portWeb, "alpha")["alpha"]
	database := waitRoutesTo(t, c, portDatabase, "alpha")["alpha"]
	reader := waitRoutesTo(t, c, portReadOnly, "beta", "gamma")["gamma"]

	// Beta serves a minority partition, and gets no clients.
	beta.become(atRisk)
	waitRoutesTo(t, c, portReadOnly, "gamma")
	waitRoutesTo(t, c, portDatabase, "alpha")
	web.expectOpen(t)

	// Now no active node of a majority is visible.
	alpha.become(fenced)
	web.expectClosed(t)
	database.expectClosed(t)
	risky := waitRoutesTo(t, c, portWeb, "beta")["beta"]
	waitRoutesTo(t, c, portDatabase, "beta")
	reader.expectOpen(t)

	// The majority has an active node again. Sessions with beta end, although beta still serves.
	gamma.become(active)
	risky.expectClosed(t)
	waitRoutesTo(t, c, portWeb, "gamma")
	waitRoutesTo(t, c, portDatabase, "gamma")

	// Without standbys, the active node serves the readers.
	waitRoutesTo(t, c, portReadOnly, "gamma")
	beta.become(standby)
	waitRoutesTo(t, c, portReadOnly, "beta")
}

func TestMajorityOnly(t *testing.T) {
	t.Parallel()
	hosts, c := trio(t, "127.21.2.", "")
	c.MajorityOnly = true
	hosts[0].become(active)
	hosts[1].become(atRisk)
	text, err := c.Full()
	must(t, err)
	haproxytest.Start(t, text)
	waitRoutesTo(t, c, portWeb, "alpha")
	hosts[0].become(fenced)
	waitRoutesTo(t, c, portWeb)
	hosts[0].become(active)
	waitRoutesTo(t, c, portWeb, "alpha")
}

// Health checks send the password and verify the node's identity.
func TestChecksAreVerified(t *testing.T) {
	t.Parallel()
	const auth = `lb:se"cr' et#\`
	ca, foreign := certs.Dir(t.TempDir()), certs.Dir(t.TempDir())
	must(t, ca.NewCA("c1"))
	must(t, foreign.NewCA("c2"))
	hosts, c := trio(t, "127.21.3.", auth)
	c.CAFile = ca.CAFile()
	for i, of := range []struct {
		signer certs.Dir
		name   string
	}{{foreign, "alpha"}, {ca, "delta"}, {ca, "gamma"}} {
		h := hosts[i]
		conf, err := certstest.Issue(t, of.signer, of.name, h.address, cluster.Manager).ServerTLS()
		must(t, err)
		h.listen(t, portAPI, func(l net.Listener) {
			server := http.Server{Handler: api.StatusHandler(h, api.StatusOptions{BasicAuth: auth}), ErrorLog: nil}
			_ = server.Serve(tls.NewListener(l, conf))
		})
		h.become(active)
	}
	text, err := c.Full()
	must(t, err)
	haproxytest.Start(t, text)
	waitRoutesTo(t, c, portWeb, "gamma")
	hosts[2].become(standby)
	waitRoutesTo(t, c, portWeb)
	waitRoutesTo(t, c, portReadOnly, "gamma")

	wrong := c
	wrong.Bind, wrong.BasicAuth = "127.21.3.10", "lb:secret"
	hosts[2].become(active)
	text, err = wrong.Full()
	must(t, err)
	haproxytest.Start(t, text)
	waitRoutesTo(t, c, portWeb, "gamma")
	waitRoutesTo(t, wrong, portWeb)
}

func TestPlain(t *testing.T) {
	t.Parallel()
	hosts, c := trio(t, "127.21.4.", "lb:secret")
	hosts[1].become(active)
	text, err := c.Plain()
	must(t, err)
	for _, line := range []string{
		"option httpchk GET /api/v3.1/status HTTP/1.0", `Authorization "Basic bGI6c2VjcmV0"`, "http-check expect status 200", "balance roundrobin",
		"server alpha 127.21.4.1:8080 check", "server beta 127.21.4.2:8080 check", "server gamma 127.21.4.3:8080 check",
	} {
		if !strings.Contains(text, line) {
			t.Errorf("no %q in\n%s", line, text)
		}
	}
	haproxytest.Start(t, text)
	waitRoutesTo(t, c, portWeb, "beta")
	hosts[1].become(standby)
	hosts[2].become(active)
	waitRoutesTo(t, c, portWeb, "gamma")
}

// HAProxy accepts every form without a warning.
func TestForms(t *testing.T) {
	six := cluster.Node{Name: "six", Address: "fd00::6", Ports: cluster.Ports{API: portAPI, Status: portStatus, Postgres: portDatabase}}
	for name, change := range map[string]func(*haproxy.Config){
		"the database alone":    func(c *haproxy.Config) { c.Ports = nil },
		"the application alone": func(c *haproxy.Config) { c.Postgres, c.ReadOnly = 0, 0 },
		"the readers alone":     func(c *haproxy.Config) { c.Ports, c.Postgres = nil, 0 },
		"on every address":      func(c *haproxy.Config) { c.Bind = "*" },
		"over IPv6":             func(c *haproxy.Config) { c.Bind = "::1" },
		"the majority alone":    func(c *haproxy.Config) { c.MajorityOnly = true },
	} {
		t.Run(name, func(t *testing.T) {
			c := haproxy.Config{Cluster: "c1", Nodes: []cluster.Node{six}, Bind: "127.21.5.9", Ports: []haproxy.Port{{Bind: portWeb, Node: portApplication}},
				Postgres: portDatabase, ReadOnly: portReadOnly, Path: "/status"}
			change(&c)
			text, err := c.Full()
			must(t, err)
			haproxytest.Check(t, text)
			if len(c.Listens()) == 0 {
				return // the plain form has nothing for readers
			}
			text, err = c.Plain()
			must(t, err)
			haproxytest.Check(t, text)
		})
	}
}

func TestRefuses(t *testing.T) {
	one := []cluster.Node{{Name: "alpha", Address: "10.0.0.1"}}
	for words, c := range map[string]haproxy.Config{
		"no managers":         {Postgres: 5432},
		"no port to balance":  {Nodes: one},
		"port 5432 of":        {Nodes: one, Postgres: 5432, ReadOnly: 5432},
		"port 80 of the load": {Nodes: one, Ports: []haproxy.Port{{Bind: 80, Node: 80}, {Bind: 80, Node: 8080}}},
	} {
		if _, err := c.Full(); err == nil || !strings.Contains(err.Error(), words) {
			t.Errorf("error %v, want one with %q", err, words)
		}
	}
}

// On a node that is cut off, these come from a file that every daemon can write.
func TestForgedRecordsAddNoLines(t *testing.T) {
	const line = "\nprogram forged"
	for _, c := range []haproxy.Config{
		{Cluster: "c1" + line, Nodes: []cluster.Node{{Name: "alpha", Address: "10.0.0.1"}}},
		{Nodes: []cluster.Node{{Name: "alpha" + line, Address: "10.0.0.1"}}},
		{Nodes: []cluster.Node{{Name: "alpha", Address: "10.0.0.1" + line}}},
	} {
		c.Postgres = 5432
		if text, _ := c.Full(); strings.Contains(text, line) {
			t.Errorf("the configuration of %+v has the forged line", c)
		}
	}
}

func TestParsePort(t *testing.T) {
	for text, want := range map[string]haproxy.Port{"80": {Bind: 80, Node: 80}, "80:8080": {Bind: 80, Node: 8080}, "65535:1": {Bind: 65535, Node: 1}} {
		if got, err := haproxy.ParsePort(text); err != nil || got != want {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", "0", "65536", "-1", "80:", ":80", "80:8080:1", "http", "80:0"} {
		if got, err := haproxy.ParsePort(text); err == nil {
			t.Errorf("%q is read as %v", text, got)
		}
	}
}
