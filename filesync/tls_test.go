package filesync

import (
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"maps"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// handshake dials a node with a certificate and returns how it ended. In TLS
// 1.3 the server's refusal reaches the client with the first read.
func handshake(t *testing.T, s *testNode, cert tls.Certificate) error {
	t.Helper()
	cert.Certificate = cert.Certificate[:1]
	var conn *tls.Conn
	eventually(t, "listens", func() (up bool) {
		c, err := tls.Dial("tcp", s.opts.Listen, &tls.Config{
			Certificates: []tls.Certificate{cert}, NextProtos: []string{bepProtocol},
			InsecureSkipVerify: true, MinVersion: tls.VersionTLS13,
		})
		conn = c
		return err == nil
	})
	defer conn.Close()
	must(t, conn.SetReadDeadline(time.Now().Add(30*time.Second)))
	_, err := conn.Read(make([]byte, 1))
	return err
}

func TestPeersOfAnotherAuthorityOrOutOfDateAreRefused(t *testing.T) {
	_, s := newTestNodes(t, "a")
	a := s[0]
	a.run()
	ours := &authority{}
	*ours = *newAuthority(t)
	a.stop()
	a.opts.CAs = ours.roots
	a.run()
	good, _ := ours.issue(t, "b", time.Now().Add(time.Hour))
	expired, _ := ours.issue(t, "b", time.Now().Add(-time.Minute))
	foreign, _ := newAuthority(t).issue(t, "b", time.Now().Add(time.Hour))
	if err := handshake(t, a, good); err != nil {
		t.Errorf("a good certificate is refused in the handshake: %v", err)
	}
	if err := handshake(t, a, expired); err == nil {
		t.Error("an expired certificate passed the handshake")
	}
	if err := handshake(t, a, foreign); err == nil {
		t.Error("a certificate of another authority passed the handshake")
	}
}

// A certificate of the right authority does not make a member: the device must
// be registered, and under its own name.
func TestOnlyTheRegisteredDeviceMayTakePart(t *testing.T) {
	for name, spoil := range map[string]func(n *cluster.Node, other string){
		"another device": func(n *cluster.Node, other string) { n.Key = other },
		"another name":   nil,
	} {
		t.Run(name, func(t *testing.T) {
			st, s := newTestNodes(t, "a", "b", "c")
			a, b, c := s[0], s[1], s[2]
			st.change(func(v *cluster.View) {
				other := v.Nodes["c"].Key
				delete(v.Nodes, "c")
				n := v.Nodes["b"]
				if spoil != nil {
					spoil(&n, other)
					v.Nodes["b"] = n
					return
				}
				delete(v.Nodes, "b")
				n.Name = "x"
				v.Nodes["x"] = n
			})
			st.activate("a", 1)
			a.run()
			b.run()
			a.write("secret", "1")
			inSync(t, 1, a)
			if err := a.wait(2*time.Second, b); err == nil {
				t.Error("a device that is not a member has confirmed a file")
			}
			// The right device gets everything meanwhile.
			b.stop()
			if b.read("secret") != "-" {
				t.Error("a device that is not a member received a file")
			}
			if spoil != nil {
				st.change(func(v *cluster.View) {
					n := v.Nodes["b"]
					delete(v.Nodes, "b")
					n.Name = "c"
					n.Address, _, _ = net.SplitHostPort(c.opts.Listen)
					v.Nodes["c"] = n
				})
				c.run()
				has(t, "secret", "1", c)
			}
		})
	}
}

// A witness that was taken over can call a runner a manager in its record.
func TestRunnerCannotPassForAManager(t *testing.T) {
	st, s := newTestNodes(t, "a", "runner")
	a, runner := s[0], s[1]
	st.activate("a", 1)
	a.run()
	runner.run()
	a.write("x", "1")
	a.sendTo(runner)
	st.change(func(v *cluster.View) {
		n := v.Nodes["runner"]
		n.Kind = cluster.Manager
		v.Nodes["runner"] = n
	})
	eventually(t, "a has the view", func() bool { return len(a.engine.network.managers()) == 1 })
	if a.wait(2*time.Second, runner) == nil {
		t.Error("a runner has confirmed files as a manager")
	}
}

// A hand-over right after a change of keys waits for files while the nodes reconnect.
func TestWaitSurvivesNewCertificates(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	ca := newAuthority(t)
	var current [2]atomic.Pointer[tls.Certificate]
	renew := func(i int) {
		name := nodes[i].opts.Name
		cert, id := ca.issue(t, name, time.Now().Add(time.Hour))
		current[i].Store(&cert)
		st.change(func(v *cluster.View) {
			n := v.Nodes[name]
			n.Key = id
			v.Nodes[name] = n
		})
	}
	st.activate("a", 1)
	for i, s := range nodes {
		s.opts.CAs = ca.roots
		s.opts.Certificate = func() (tls.Certificate, error) { return *current[i].Load(), nil }
		renew(i)
		s.run()
	}
	inSync(t, 1, nodes...)
	a, b := nodes[0], nodes[1]
	for round := range 6 {
		a.writeMany(strconv.Itoa(round), 50)
		waited := make(chan error)
		go func() { waited <- a.wait(30*time.Second, b) }()
		time.Sleep(time.Duration(round) * 5 * time.Millisecond)
		renew(round % 2)
		must(t, <-waited)
		if !maps.Equal(a.contents(), b.contents()) {
			t.Fatalf("round %d: the folders differ after the wait", round)
		}
	}
}

func TestOpenConnectionsEndWithTheirCA(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	var trusted atomic.Pointer[x509.CertPool]
	old, err := a.opts.CAs()
	must(t, err)
	trusted.Store(old)
	a.opts.CAs = func() (*x509.CertPool, error) { return trusted.Load(), nil }
	st.activate("a", 1)
	a.run()
	b.run()
	inSync(t, 1, a, b)
	trusted.Store(newAuthority(t).pool)
	eventually(t, "b is disconnected", func() bool { return a.engine.network.all()["b"].link.Load() == nil })
}

func TestOnlyCertificatesOfManagersAndRunnersPass(t *testing.T) {
	ca := newAuthority(t)
	o := Options{CAs: ca.roots, Logger: testLog("a")}
	for units, want := range map[string]bool{"": true, "runner": true, "witness": false, "postgres": false, "runner postgres": false} {
		cert, _ := ca.issue(t, "b", time.Now().Add(time.Hour), strings.Fields(units)...)
		leaf, err := x509.ParseCertificate(cert.Certificate[0])
		must(t, err)
		if err := o.verify(tls.ConnectionState{PeerCertificates: []*x509.Certificate{leaf}}); (err == nil) != want {
			t.Errorf("units %q: %v", units, err)
		}
	}
}

func TestStrangersCannotFillTheDisk(t *testing.T) {
	_, s := newTestNodes(t, "a")
	a := s[0]
	var log strings.Builder
	a.opts.Logger = slog.New(slog.NewTextHandler(&log, nil))
	a.run()
	cert, _ := newAuthority(t).issue(t, "stranger"+strings.Repeat("\x01", 50_000), time.Now().Add(time.Hour))
	for range 30 {
		if handshake(t, a, cert) == nil {
			t.Fatal("the certificate passed")
		}
	}
	a.stop()
	if text := log.String(); len(text) > 8<<10 || !strings.Contains(text, "stranger") || !strings.Contains(text, "unknown authority") {
		t.Errorf("30 handshakes logged %d bytes: %.500s", len(text), text)
	}
}
