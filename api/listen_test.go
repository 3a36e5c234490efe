package api_test

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
)

const (
	memberAddress   = "10.0.0.2" // of n2
	balancerAddress = "10.0.0.100"
)

func strangerAddress(i int) string { return fmt.Sprintf("10.9.%d.%d", i/256, i%256) }

// port is an api.Server on a network in memory. Under synctest, its timing is exact.
type port struct {
	t        *testing.T
	incoming chan net.Conn
	ca       certs.Dir
	n2       certs.Dir    // of the only other member
	open     atomic.Int64 // connections that the server has not closed
	served   atomic.Int64 // requests
	hellos   atomic.Int64 // handshakes that the server has worked on
	log      bytes.Buffer
}

func openPort(t *testing.T, secure bool) *port {
	p := &port{t: t, incoming: make(chan net.Conn)}
	n2 := cluster.Node{Name: "n2", Address: memberAddress}
	server := api.Server{
		Handler: p, Caller: certs.Peer, View: func() cluster.View { return cluster.View{Nodes: map[string]cluster.Node{"n2": n2}} },
		Log: slog.New(slog.NewTextHandler(&p.log, nil)),
	}
	if secure {
		p.ca = newCA(t)
		conf, err := issueNodeCerts(t, p.ca, "n1", "10.0.0.1").ServerTLS()
		must(t, err)
		p.n2 = issueNodeCerts(t, p.ca, "n2", memberAddress)
		n2.Key, err = p.n2.KeyID()
		must(t, err)
		server.TLS = conf.Clone()
		server.TLS.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			p.hellos.Add(1)
			return conf.GetConfigForClient(hello)
		}
	}
	go func() { _ = server.Serve(t.Context(), p) }()
	time.Sleep(time.Second)
	return p
}

func (p *port) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.served.Add(1)
	if _, err := io.Copy(io.Discard, r.Body); err != nil {
		w.WriteHeader(http.StatusBadRequest)
	}
	if wait, err := time.ParseDuration(r.FormValue("wait")); err == nil {
		select {
		case <-time.After(wait):
		case <-r.Context().Done():
			w.WriteHeader(http.StatusGatewayTimeout)
		}
	}
}

func (p *port) Accept() (net.Conn, error) {
	select {
	case c := <-p.incoming:
		return c, nil
	case <-p.t.Context().Done():
		return nil, net.ErrClosed
	}
}

func (p *port) Close() error   { return nil }
func (p *port) Addr() net.Addr { return &net.TCPAddr{} }

type serverEnd struct {
	net.Conn
	from   string
	closed func()
}

func (c serverEnd) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.from)} }
func (c serverEnd) Close() error         { c.closed(); return c.Conn.Close() }

func (p *port) dial(from string) net.Conn {
	client, server := net.Pipe()
	context.AfterFunc(p.t.Context(), func() { client.Close() })
	p.open.Add(1)
	select {
	case p.incoming <- serverEnd{server, from, sync.OnceFunc(func() { p.open.Add(-1) })}:
	case <-p.t.Context().Done():
	}
	return client
}

// send opens a connection, writes text to it and discards the answers.
func (p *port) send(from, text string) {
	c := p.dial(from)
	go func() { _, _ = io.WriteString(c, text) }()
	go func() { _, _ = io.Copy(io.Discard, c) }()
}

// caller sends requests from one address. On a TLS port it shows the certificate of a node.
type caller struct {
	client http.Client
	url    string
	dials  atomic.Int64
}

func (p *port) caller(from, node string) *caller {
	c := &caller{url: "http://10.0.0.1"}
	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		c.dials.Add(1)
		return p.dial(from), nil
	}}
	if node != "" {
		dir := p.n2
		if node != "n2" {
			dir = issueNodeCerts(p.t, p.ca, node, memberAddress)
		}
		conf, err := dir.ClientTLS("10.0.0.1")
		must(p.t, err)
		c.url, transport.TLSClientConfig = "https://10.0.0.1", conf
	}
	c.client.Transport = transport
	return c
}

// post returns the status of the answer, or 0 without one.
func (c *caller) post(path string, body io.Reader) int {
	answer, err := c.client.Post(c.url+path, "", body)
	if err != nil {
		return 0
	}
	answer.Body.Close()
	return answer.StatusCode
}

func (c *caller) mustBeServedWithin(t *testing.T, limit time.Duration) {
	t.Helper()
	began := time.Now()
	if status := c.post("/", nil); status != http.StatusOK || time.Since(began) > limit {
		t.Errorf("got status %d after %s, want 200 within %s", status, time.Since(began), limit)
	}
}

func TestStrangersCannotUseUpConnections(t *testing.T) {
	for addresses, want := range map[int]int64{1: 256, 8: 1024, 2000: 1024} {
		synctest.Test(t, func(t *testing.T) {
			p := openPort(t, false)
			for i := range 2000 {
				p.dial(strangerAddress(i % addresses))
			}
			if synctest.Wait(); p.open.Load() != want {
				t.Errorf("%d addresses hold %d connections, want %d", addresses, p.open.Load(), want)
			}
			p.caller(balancerAddress, "").mustBeServedWithin(t, 0)
			p.caller(strangerAddress(0), "").mustBeServedWithin(t, time.Millisecond)
		})
	}
}

func TestStrangersCannotDisplaceMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := openPort(t, true)
		// The certificate protects a connection, even from an address that a stranger shares.
		member, outsider := p.caller(strangerAddress(0), "n2"), p.caller(strangerAddress(0), "n9")
		member.mustBeServedWithin(t, time.Second)
		outsider.mustBeServedWithin(t, time.Second)
		// Before the handshake, the address protects it.
		early := p.dial(memberAddress)
		for i := range 3000 {
			p.dial(strangerAddress(max(0, i-1000)))
		}
		synctest.Wait()
		member.mustBeServedWithin(t, 0)
		outsider.mustBeServedWithin(t, time.Second)
		if member.dials.Load() != 1 || outsider.dials.Load() != 2 {
			t.Errorf("the member connected %d times, the outsider %d times", member.dials.Load(), outsider.dials.Load())
		}
		if _, err := early.Write([]byte{0}); err != nil {
			t.Errorf("the connection from a member's address: %v", err)
		}
	})
}

func TestMembersCannotUseUpConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := openPort(t, true)
		member := p.caller(memberAddress, "n2")
		for range 260 {
			go member.post("/?wait=1h", nil)
			time.Sleep(10 * time.Millisecond)
		}
		if synctest.Wait(); p.open.Load() != 256 {
			t.Errorf("a member holds %d connections, want 256", p.open.Load())
		}
	})
}

func TestStrangersTakeTurns(t *testing.T) {
	for path, interval := range map[string]time.Duration{
		"GET /status": time.Millisecond, "OPTIONS *": time.Millisecond, "POST /api/v1/join": 20 * time.Millisecond,
	} {
		synctest.Test(t, func(t *testing.T) {
			p := openPort(t, false)
			for i := range 500 {
				p.send(strangerAddress(i%10), strings.Repeat(path+" HTTP/1.1\r\nHost: n1\r\n\r\n", 10))
			}
			time.Sleep(100 * interval)
			if synctest.Wait(); p.served.Load() != 101 {
				t.Errorf("%s: %d requests were served in 100 intervals, want 101", path, p.served.Load())
			}
			p.caller(memberAddress, "").mustBeServedWithin(t, time.Millisecond)
			p.caller(balancerAddress, "").mustBeServedWithin(t, 11*time.Millisecond)
		})
	}
}

func TestHandshakesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := openPort(t, true)
		for i := range 200 {
			c := tls.Client(p.dial(strangerAddress(i%10)), &tls.Config{InsecureSkipVerify: true})
			go func() { _, _ = io.Copy(io.Discard, c) }()
		}
		time.Sleep(100 * time.Millisecond)
		if synctest.Wait(); p.hellos.Load() != 21 {
			t.Errorf("%d handshakes in 100 ms, want 21", p.hellos.Load())
		}
		p.caller(memberAddress, "n2").mustBeServedWithin(t, 5*time.Millisecond)
		p.caller(balancerAddress, "n9").mustBeServedWithin(t, 56*time.Millisecond)
	})
}

func TestSlowAndLargeRequestsAreCutOff(t *testing.T) {
	const post = "POST / HTTP/1.1\r\nHost: n1\r\n"
	for name, c := range map[string]struct {
		text   string
		within time.Duration
	}{
		"nothing":        {"", 5 * time.Second},
		"half a header":  {post, 5 * time.Second},
		"half a body":    {post + "Content-Length: 10\r\n\r\n12345", 10 * time.Second},
		"a large header": {post + "Cookie: " + strings.Repeat("x", 32<<10) + "\r\n\r\n", time.Second},
		"a large body":   {post + "Content-Length: 1000000\r\n\r\n" + strings.Repeat("x", 1000000), time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := openPort(t, false)
			p.send(strangerAddress(0), c.text)
			time.Sleep(c.within)
			if synctest.Wait(); p.open.Load() != 0 {
				t.Errorf("%s: the connection is open after %s", name, c.within)
			}
			time.Sleep(time.Second) // http.Server lingers after an error
		})
	}
}

// 'files restore' sends files of any size, and an application may wait long for its files.
func TestLongCallsAreNotCutOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := openPort(t, true)
		body, w := io.Pipe()
		go func() {
			defer w.Close()
			for range 20 {
				_, _ = w.Write(make([]byte, 64<<10))
				time.Sleep(time.Minute)
			}
		}()
		if status := p.caller(memberAddress, "n2").post("/", body); status != http.StatusOK {
			t.Errorf("a member's upload got status %d", status)
		}
		if status := openPort(t, false).caller(balancerAddress, "").post("/?wait=10m", nil); status != http.StatusOK {
			t.Errorf("a long wait got status %d", status)
		}
	})
}

func TestStrangersCannotFloodTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := openPort(t, true)
		for range 100 {
			p.send(strangerAddress(0), "no handshake")
		}
		synctest.Wait()
		if lines := strings.Count(p.log.String(), "\n"); lines != 1 {
			t.Errorf("%d lines were logged, want 1", lines)
		}
	})
}

// hugeCertificate has a URI that Go cannot parse, and quotes in its error.
func hugeCertificate(t *testing.T) *tls.Certificate {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	cert := &x509.Certificate{URIs: []*url.URL{{Opaque: strings.Repeat("\x01", 20_000)}}}
	der, err := x509.CreateCertificate(rand.Reader, cert, cert, key.Public(), key)
	must(t, err)
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

func TestStrangersCannotFillTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, cert := openPort(t, true), hugeCertificate(t)
		for range 30 {
			c := p.dial(strangerAddress(0))
			must(t, c.SetDeadline(time.Now().Add(time.Second))) // both ends of the pipe may write
			_, _ = tls.Client(c, &tls.Config{
				InsecureSkipVerify:   true,
				GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil },
			}).Read(make([]byte, 1))
			c.Close()
		}
		synctest.Wait()
		if log := p.log.String(); len(log) > 4<<10 || !strings.Contains(log, strangerAddress(0)) || !strings.Contains(log, "cannot parse URI") {
			t.Errorf("30 handshakes logged %d bytes: %.300s", len(log), log)
		}
	})
}

// The errors of calls go into the log, into reports and into events.
// startImpostor answers one connection with cert, and returns its port.
func startImpostor(t *testing.T, cert *tls.Certificate) int {
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{*cert}})
	must(t, err)
	t.Cleanup(func() { l.Close() })
	go func() {
		if c, err := l.Accept(); err == nil {
			_, _ = io.Copy(io.Discard, c)
			c.Close()
		}
	}()
	return l.Addr().(*net.TCPAddr).Port
}

func TestImpostorCannotMakeErrorsLong(t *testing.T) {
	n := cluster.Node{Name: "n2", Address: "127.0.0.1", Ports: cluster.Ports{API: startImpostor(t, hugeCertificate(t))}}
	ofMember := clientOf(t, issueNodeCerts(t, newCA(t), "n1", "127.0.0.1")).Ping(t.Context(), n)
	found := fmt.Sprint("127.0.0.1:", startImpostor(t, hugeCertificate(t))) // as by multicast DNS
	_, _, ofJoin := api.NewClient(certs.ClockTLS("pin", "127.0.0.1")).Clock(t.Context(), found)
	for _, err := range []error{ofMember, ofJoin} {
		if text := fmt.Sprint(err); len(text) > 1<<10 || !strings.Contains(text, "cannot parse URI") {
			t.Errorf("the error has %d bytes: %.300s", len(text), text)
		}
	}
}

// A witness is verified by its name. The error lists the names that the certificate has instead.
func TestImpostorCannotSteerATerminal(t *testing.T) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	cert := &x509.Certificate{DNSNames: []string{"\x1b[2J\nforged"}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, cert, cert, key.Public(), key)
	must(t, err)
	n := cluster.Node{Name: "w", Kind: cluster.Witness, Address: "127.0.0.1"}
	n.Ports.API = startImpostor(t, &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key})
	err = clientOf(t, issueNodeCerts(t, newCA(t), "n1", "127.0.0.1")).Ping(t.Context(), n)
	if text := fmt.Sprint(err); strings.ContainsAny(text, "\x1b\n") || !strings.Contains(text, "forged") {
		t.Errorf("got %q", text)
	}
}

// By default, Go tries up to 100 signatures to find a path through a client's certificates. With
// these few, one handshake would cost as much as several hundred others.
func TestStrangersCannotSendCertificateMazes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		key, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
		must(t, err)
		maze := &tls.Certificate{PrivateKey: key}
		for i := range 7 {
			cert := &x509.Certificate{
				Subject: pkix.Name{CommonName: "x"}, DNSNames: []string{fmt.Sprint("x", i)},
				IsCA: true, BasicConstraintsValid: true, MaxPathLen: -1, NotAfter: time.Now().Add(time.Hour),
			}
			der, err := x509.CreateCertificate(rand.Reader, cert, cert, key.Public(), key)
			must(t, err)
			maze.Certificate = append(maze.Certificate, der)
		}
		p := openPort(t, true)
		_, err = tls.Client(p.dial(strangerAddress(0)), &tls.Config{
			InsecureSkipVerify:   true,
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return maze, nil },
		}).Read(make([]byte, 1))
		if synctest.Wait(); err == nil || !strings.Contains(p.log.String(), "unknown authority") {
			t.Errorf("the client got %v, and the server logged %s", err, &p.log)
		}
	})
}

func TestServerRefusesForgedCertificates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := openPort(t, true)
		member, err := p.n2.Pair()
		must(t, err)
		foreign, err := issueNodeCerts(t, newCA(t), "n2", memberAddress).Pair()
		must(t, err)
		for name, cert := range map[string]tls.Certificate{
			"of another CA":                foreign,
			"a member's, without its key":  {Certificate: member.Certificate, PrivateKey: foreign.PrivateKey},
			"in front of that of a member": {Certificate: append(foreign.Certificate, member.Certificate...), PrivateKey: foreign.PrivateKey},
		} {
			_, err := tls.Client(p.dial(memberAddress), &tls.Config{
				InsecureSkipVerify:   true,
				GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil },
			}).Read(make([]byte, 1))
			if err == nil || !strings.Contains(err.Error(), "remote error: tls") {
				t.Errorf("a certificate %s: %v", name, err)
			}
		}
	})
}
