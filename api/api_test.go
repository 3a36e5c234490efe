package api_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestMembersAreServed(t *testing.T) {
	s := serve(t, active(), admitter{})
	c := api.NewClient(s.as(t, "n2"))
	must(t, c.Ping(t.Context(), s.self))
	if _, unusable, err := c.Probe(t.Context(), s.self); unusable != "n2" || err != nil {
		t.Errorf("probe: unusable leader %q, %v", unusable, err)
	}
	r, err := c.Report(t.Context(), s.self)
	if err != nil || r.Node != "n1" || r.Epoch != 7 || !r.Open || r.State != cluster.Active || r.LagBytes != nil {
		t.Errorf("report %+v, %v", r, err)
	}
	a, err := c.Detach(t.Context(), s.self, 8, 1)
	if err != nil || s.node.by != "n2" || a.Epoch != 8 || a.Node != "n1" || a.Complete != cluster.Yes || a.Position != (wal.Position{Timeline: 2, LSN: 0x3000060}) {
		t.Errorf("answer %+v, %v", a, err)
	}
	if l, err := c.OfferWAL(t.Context(), s.self, 8); err != nil || l.FencingToken != "l8" || len(s.node.offered) != 1 || s.node.offered[0] != "n2" {
		t.Errorf("offer %+v, %v, to %v", l, err, s.node.offered)
	}
	renewed, err := c.ConfirmActive(t.Context(), s.self, "n9", 8) // the certificate identifies the caller
	if err != nil || !renewed || len(s.node.confirmed) != 1 || s.node.confirmed[0] != "n2" {
		t.Errorf("confirmed %v, renewed %v, %v", s.node.confirmed, renewed, err)
	}
	if a, err := c.MinorityVote(t.Context(), s.self); err != nil || !a.Serving || a.Verdict != cluster.Minority {
		t.Errorf("minority-vote: %+v, %v", a, err)
	}
	if l, err := c.LastWrite(t.Context(), s.self, 60); err != nil || l.At.Unix() != 60 {
		t.Errorf("last write: %+v, %v", l, err)
	}
	if must(t, c.Force(t.Context(), s.self)); s.node.forced != 1 {
		t.Errorf("Force was called %d times, want once", s.node.forced)
	}
	must(t, c.Claim(t.Context(), s.self, election.Answer{Node: "n9", Partition: &cluster.Partition{Active: "n9"}}))
	if len(s.node.claims) != 1 || s.node.claims[0].Node != "n2" || s.node.claims[0].Partition == nil {
		t.Errorf("claimed by %+v", s.node.claims)
	}
	must(t, c.SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2", Check: true}))
	if len(s.node.targets) != 1 || s.node.targets[0] != "n2?" {
		t.Errorf("a check must not hand over, got the calls %v", s.node.targets)
	}
	s.node.targets = nil
	must(t, c.Drill(t.Context(), s.self, true))
	must(t, c.Drill(t.Context(), s.self, false))
	if !slices.Equal(s.node.drilled, []bool{true, false}) {
		t.Errorf("got the drill calls %v, want open and close", s.node.drilled)
	}
	must(t, c.SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2"}))
	if len(s.node.targets) != 1 || s.node.targets[0] != "n2: asked for by an operator, on n2" || len(s.node.asked) != 1 || s.node.asked[0] != 8 {
		t.Errorf("asked for %v, handed over to %v", s.node.asked, s.node.targets)
	}
}

// Members get exports in full, whatever their size.
func TestDivergences(t *testing.T) {
	s := serve(t, active(), admitter{})
	c := api.NewClient(s.as(t, "n2"))
	var list []struct{ ID string }
	must(t, c.Divergences(t.Context(), s.self, &list))
	if len(list) != 1 || list[0].ID != "d1" {
		t.Errorf("list %+v", list)
	}
	f, err := c.DivergenceChanges(t.Context(), s.self, "d1")
	must(t, err)
	defer f.Close()
	text, err := io.ReadAll(f)
	if err != nil || len(text) != 3*(maxBody/2) {
		t.Errorf("%d bytes, %v", len(text), err)
	}
	short, err := c.DivergenceChanges(t.Context(), s.self, "short")
	must(t, err)
	defer short.Close()
	if _, err := io.ReadAll(short); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("a truncated export: got %v, want ErrUnexpectedEOF", err)
	}
	_, err = c.DivergenceChanges(t.Context(), s.self, "d2")
	expectError(t, err, 404, api.CodeNotFound)
}

func TestWhoIsRefused(t *testing.T) {
	s := serve(t, active(), admitter{})
	calls := map[string]func(*api.Client) error{
		"ping":           func(c *api.Client) error { return c.Ping(t.Context(), s.self) },
		"report":         func(c *api.Client) error { _, err := c.Report(t.Context(), s.self); return err },
		"detach":         func(c *api.Client) error { _, err := c.Detach(t.Context(), s.self, 8, 1); return err },
		"offer-wal":      func(c *api.Client) error { _, err := c.OfferWAL(t.Context(), s.self, 8); return err },
		"confirm-active": func(c *api.Client) error { _, err := c.ConfirmActive(t.Context(), s.self, "n2", 8); return err },
		"minority-vote":  func(c *api.Client) error { _, err := c.MinorityVote(t.Context(), s.self); return err },
		"force":          func(c *api.Client) error { return c.Force(t.Context(), s.self) },
		"last-write":     func(c *api.Client) error { _, err := c.LastWrite(t.Context(), s.self, 1); return err },
		"claim":          func(c *api.Client) error { return c.Claim(t.Context(), s.self, election.Answer{Node: "n2"}) },
		"set-active":     func(c *api.Client) error { return c.SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2"}) },
		"drill":          func(c *api.Client) error { return c.Drill(t.Context(), s.self, true) },
		"divergence":     func(c *api.Client) error { return c.Divergences(t.Context(), s.self, nil) },
		"certs":          func(c *api.Client) error { return c.Certificates(t.Context(), s.self, nil) },
		"renew":          func(c *api.Client) error { return c.Renew(t.Context(), s.self, nil) },
		"sign":           func(c *api.Client) error { _, err := c.Sign(t.Context(), s.self, nil); return err },
		"trust":          func(c *api.Client) error { return c.Trust(t.Context(), s.self, nil, nil) },
		"gossip":         func(c *api.Client) error { return c.KeepGossipKey(t.Context(), s.self, "k") },
		"changes":        func(c *api.Client) error { _, err := c.DivergenceChanges(t.Context(), s.self, "d1"); return err },
	}
	unnamed := s.as(t, "n2")
	unnamed.GetClientCertificate = nil
	pin, err := s.ca.Pin()
	must(t, err)
	foreign, err := issueNodeCerts(t, newCA(t), "n2", "127.0.0.2").ClientTLS("127.0.0.1")
	must(t, err)
	imposter := s.as(t, "n2") // trusts the right CA and shows a certificate of another
	imposter.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return foreign.GetClientCertificate(nil)
	}
	for name, call := range calls {
		t.Run(name, func(t *testing.T) {
			expectError(t, call(api.NewClient(unnamed)), 403, api.CodeForbidden)
			expectError(t, call(api.NewClient(certs.BootstrapTLS(pin, "127.0.0.1"))), 403, api.CodeForbidden)
			expectError(t, call(api.NewClient(s.as(t, "n3"))), 403, api.CodeRemoved)
			expectError(t, call(api.NewClient(s.as(t, "n9"))), 403, api.CodeForbidden)
			if err := call(api.NewClient(foreign)); err == nil || !strings.Contains(err.Error(), "unknown authority") {
				t.Errorf("a server of another CA: got %v, want an unknown authority", err)
			}
			var e *api.Error
			if err := call(api.NewClient(imposter)); err == nil || errors.As(err, &e) {
				t.Errorf("a certificate of another CA passed the handshake: %v", err)
			}
		})
	}
	runner := api.NewClient(s.as(t, "n4"))
	for _, vote := range []string{"detach", "offer-wal", "confirm-active", "minority-vote", "claim", "last-write", "drill", "trust", "gossip", "force", "divergence", "changes", "renew"} {
		expectError(t, calls[vote](runner), 403, api.CodeForbidden)
	}
	expectError(t, runner.SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2", SkipFiles: true}), 403, api.CodeForbidden)
	if len(s.node.asked)+len(s.node.offered)+len(s.node.targets)+len(s.node.confirmed)+len(s.node.claims)+s.node.forced != 0 {
		t.Errorf("a refused request had an effect: %v, %v, %v, %v", s.node.asked, s.node.targets, s.node.confirmed, s.node.claims)
	}
	must(t, calls["report"](runner))
	must(t, calls["set-active"](runner)) // operators may hand over from a runner
	must(t, api.NewClient(s.as(t, "n2")).SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2", SkipFiles: true}))
}

func TestJoinNeedsNoCertificate(t *testing.T) {
	s := serve(t, active(), admitter{})
	pin, err := s.ca.Pin()
	must(t, err)
	address := s.server.Listener.Addr().String()
	out, err := api.NewClient(certs.BootstrapTLS(pin, "127.0.0.1")).Join(t.Context(), address, api.JoinRequest{TokenID: "t1", Node: cluster.Node{Name: "n4"}})
	if err != nil || out.Active != "n1" || out.GossipKey != "t1" {
		t.Errorf("%+v, %v", out, err)
	}
	wrong, err := newCA(t).Pin()
	must(t, err)
	if _, err := api.NewClient(certs.BootstrapTLS(wrong, "127.0.0.1")).Join(t.Context(), address, api.JoinRequest{Secret: "s"}); !errors.Is(err, certs.ErrWrongPin) {
		t.Errorf("a join at a cluster with another CA: got %v, want ErrWrongPin", err)
	}
	s = serve(t, active(), admitter{api.Errorf(http.StatusForbidden, api.CodeToken, "the token has expired")})
	pin, err = s.ca.Pin()
	must(t, err)
	_, err = api.NewClient(certs.BootstrapTLS(pin, "127.0.0.1")).Join(t.Context(), s.server.Listener.Addr().String(), api.JoinRequest{})
	expectError(t, err, 403, api.CodeToken)
}

func TestBackendErrors(t *testing.T) {
	s := serve(t, standby(), admitter{})
	c := api.NewClient(s.as(t, "n2"))
	expectError(t, c.SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2"}), 503, api.CodeNoActive)
	s = serve(t, atRisk(), admitter{})
	c = api.NewClient(s.as(t, "n2"))
	expectError(t, c.SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2"}), 409, api.CodeNotActive)
	s = serve(t, active(), admitter{})
	s.node.err = errors.New("n2 is offline")
	c = api.NewClient(s.as(t, "n2"))
	err := c.SetActive(t.Context(), s.self, api.SetActiveRequest{Node: "n2"})
	expectError(t, err, 409, api.CodeFailed)
	if !strings.Contains(err.Error(), "n1") || !strings.Contains(err.Error(), "n2 is offline") {
		t.Errorf("the error %v lacks the node's name or its message", err)
	}
	_, err = c.Detach(t.Context(), s.self, 8, 1)
	expectError(t, err, 409, api.CodeFailed)
}

func TestBadRequests(t *testing.T) {
	s := serve(t, active(), admitter{})
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: s.as(t, "n2")}}
	defer client.CloseIdleConnections()
	for name, c := range map[string]struct {
		method, path, body string
		status             int
		code               string
	}{
		"unknown field":  {"POST", "detach", `{"epoch": 8, "force": true}`, 400, api.CodeBadRequest},
		"no JSON":        {"POST", "detach", `epoch=8`, 400, api.CodeBadRequest},
		"wrong type":     {"POST", "detach", `{"epoch": "8"}`, 400, api.CodeBadRequest},
		"negative epoch": {"POST", "detach", `{"epoch": -1}`, 400, api.CodeBadRequest},
		"empty":          {"POST", "detach", ``, 400, api.CodeBadRequest},
		"cut off":        {"POST", "set-active", `{"node": "n`, 400, api.CodeBadRequest},
		"trailing data":  {"POST", "set-active", `{"node": "n2"} {"node": "n4"}`, 400, api.CodeBadRequest},
		"too large":      {"POST", "set-active", `{"node": "` + strings.Repeat("x", 1<<20) + `"}`, 400, api.CodeBadRequest},
		"unknown path":   {"GET", "secrets", ``, 404, api.CodeNotFound},
		"wrong method":   {"GET", "detach", ``, 404, api.CodeNotFound},
	} {
		t.Run(name, func(t *testing.T) {
			req, err := http.NewRequest(c.method, "https://"+s.server.Listener.Addr().String()+"/api/v1/"+c.path, strings.NewReader(c.body))
			must(t, err)
			resp, err := client.Do(req)
			must(t, err)
			defer resp.Body.Close()
			text, err := io.ReadAll(resp.Body)
			must(t, err)
			var body map[string]string
			if err := json.Unmarshal(text, &body); err != nil || len(body) != 2 || body["error_code"] != c.code || body["message"] == "" || resp.StatusCode != c.status {
				t.Errorf("%d %s", resp.StatusCode, text)
			}
		})
	}
	if len(s.node.asked)+len(s.node.targets)+len(s.node.claims) != 0 {
		t.Errorf("a bad request had an effect: %v, %v", s.node.asked, s.node.targets)
	}
}

// An error names the HTTP status of a foreign response, or the name and address of an unreachable
// node.
func TestClientErrors(t *testing.T) {
	for name, c := range map[string]struct {
		handler http.HandlerFunc
		want    string
	}{
		"a proxy in between":           {func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "<html>bad gateway", 502) }, "502 Bad Gateway"},
		"an error in a foreign format": {func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(500); _, _ = w.Write([]byte(`{}`)) }, "500 Internal"},
		"no JSON":                      {func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("hello")) }, "invalid character"},
		"an endless body":              {func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(bytes.Repeat([]byte(" "), 2<<20)) }, "longer than 1 MiB"},
	} {
		t.Run(name, func(t *testing.T) {
			server := httptest.NewTLSServer(c.handler)
			defer server.Close()
			client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
			node := cluster.Node{Name: "n9", Address: "127.0.0.1", Ports: cluster.Ports{API: server.Listener.Addr().(*net.TCPAddr).Port}}
			_, err := client.Report(t.Context(), node)
			var e *api.Error
			if err == nil || errors.As(err, &e) || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), "n9 (127.0.0.1:") {
				t.Errorf("error %v", err)
			}
		})
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	node := cluster.Node{Name: "n9", Address: "127.0.0.1", Ports: cluster.Ports{API: l.Addr().(*net.TCPAddr).Port}}
	must(t, l.Close())
	if err := api.NewClient(&tls.Config{}).Ping(t.Context(), node); err == nil || !strings.Contains(err.Error(), "n9 (127.0.0.1:") {
		t.Errorf("error %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := api.NewClient(&tls.Config{}).Ping(ctx, node); !errors.Is(err, context.Canceled) {
		t.Errorf("error %v", err)
	}
}

// Decoding can take 50 times the size of the text, and every monitor asks every member.
func TestAReportIsLimited(t *testing.T) {
	node := &fakeNode{}
	s := serve(t, node, nil)
	conf, err := s.dirs["n2"].Clients()
	must(t, err)
	client := api.NewMemberClient("127.0.0.2", conf)
	node.report.History = make(wal.History, 10_000)
	_, err = client.Report(t.Context(), s.self)
	must(t, err)
	node.report.Reason = strings.Repeat("x", maxBody)
	if _, err := client.Report(t.Context(), s.self); err == nil || !strings.Contains(err.Error(), "longer than") {
		t.Errorf("got %v, want a refusal", err)
	}
}

// Go reads a zone of 24 hours, but cannot write it. Output in JSON would fail for all nodes.
func TestAReportWithAnInvalidTimeIsRefused(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte(`{"since": "2027-01-01T00:00:00+24:00"}`))
	}))
	defer server.Close()
	client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	port := server.Listener.Addr().(*net.TCPAddr).Port
	r, err := client.Report(t.Context(), cluster.Node{Name: "r1", Kind: cluster.Runner, Address: "127.0.0.1", Ports: cluster.Ports{API: port}})
	if err == nil || !r.Since.IsZero() {
		t.Errorf("got %v, %v", r.Since, err)
	}
}

// By default, Go reads 10 MiB of headers, whatever the limit of the body is.
func TestTheHeadersOfAnAnswerAreLimited(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Padding", strings.Repeat("x", 2<<20))
		_, _ = w.Write([]byte("{}"))
	}))
	defer server.Close()
	client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	port := server.Listener.Addr().(*net.TCPAddr).Port
	_, err := client.Report(t.Context(), cluster.Node{Name: "r1", Kind: cluster.Runner, Address: "127.0.0.1", Ports: cluster.Ports{API: port}})
	if err == nil || !strings.Contains(err.Error(), "headers exceeded") {
		t.Errorf("got %v", err)
	}
}

// An error is printed on an operator's terminal, and a runner chooses its own status line.
func TestAStatusLineIsNotPrinted(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
			_, _ = conn.Write([]byte("HTTP/1.1 500 \x1b[2J\r\nContent-Length: 0\r\n\r\n"))
			conn.Close()
		}
	}))
	defer server.Close()
	client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	port := server.Listener.Addr().(*net.TCPAddr).Port
	_, err := client.Report(t.Context(), cluster.Node{Name: "r1", Address: "127.0.0.1", Ports: cluster.Ports{API: port}})
	if err == nil || !strings.HasSuffix(err.Error(), "HTTP 500 Internal Server Error") {
		t.Errorf("got %q", err)
	}
}

// "certs show" prints a node's error below its table of certificates.
func TestARunnerCannotAddLinesToAnError(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusConflict)
		_ = json.NewEncoder(w).Encode(api.Error{Message: "first\nsecond"})
	}))
	defer server.Close()
	client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	port := server.Listener.Addr().(*net.TCPAddr).Port
	for kind, want := range map[cluster.Kind]string{cluster.Manager: "first\nsecond", cluster.Runner: "first; second"} {
		err := client.Ping(t.Context(), cluster.Node{Name: "n", Kind: kind, Address: "127.0.0.1", Ports: cluster.Ports{API: port}})
		if err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("a %s: got %q, want %q", kind, err, want)
		}
	}
}

// After the status 101, the body is the bare connection, and no context ends a read of it.
func TestAnAnswerCannotOutlastItsDeadline(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
			defer conn.Close()
			_, _ = conn.Write([]byte("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: pgbackrest\r\n\r\n"))
			<-t.Context().Done()
		}
	}))
	defer server.Close()
	client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	port := server.Listener.Addr().(*net.TCPAddr).Port
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	result := make(chan error, 1)
	go func() {
		result <- client.Ping(ctx, cluster.Node{Name: "r1", Address: "127.0.0.1", Ports: cluster.Ports{API: port}})
	}()
	select {
	case err := <-result:
		if err == nil {
			t.Error("the call has succeeded")
		}
	case <-time.After(10 * time.Second):
		t.Error("the call has outlasted its deadline")
	}
}

// The active node asks runners for their offers, and about their attempts.
func TestAnswersAboutJobsAreLimited(t *testing.T) {
	var answer atomic.Pointer[any]
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(answer.Load())
	}))
	defer server.Close()
	client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
	port := server.Listener.Addr().(*net.TCPAddr).Port
	node := cluster.Node{Name: "r1", Address: "127.0.0.1", Ports: cluster.Ports{API: port}}

	// An executor sends up to 1 MiB of output at a time. Each < takes six bytes.
	largest := jobs.Reply{Output: jobs.Chunk{Data: make([]byte, 1<<20)},
		Progress: jobs.Progress{strings.Repeat("<", jobs.MaxProgress): nil}}
	answer.Store(new(any(largest)))
	_, err := client.Attempt(t.Context(), node, jobs.Order{})
	must(t, err)

	answer.Store(new(any(jobs.Result{Detail: strings.Repeat("x", 5<<20)})))
	_, err = client.Attempt(t.Context(), node, jobs.Order{})
	if err == nil || !strings.Contains(err.Error(), "longer than 5 MiB") {
		t.Errorf("an attempt: got %v, want a refusal", err)
	}
	if _, err := client.JobOffer(t.Context(), node); err == nil || !strings.Contains(err.Error(), "longer than 1 MiB") {
		t.Errorf("an offer: got %v, want a refusal", err)
	}

	// The job's user controls the local executor.
	socket := filepath.Join(t.TempDir(), "executor")
	l, err := net.Listen("unix", socket)
	must(t, err)
	go func() { _ = server.Config.Serve(l) }()
	defer l.Close()
	_, err = api.NewExecutorClient(socket).Execute(t.Context(), jobs.Order{})
	if err == nil || !strings.Contains(err.Error(), "longer than 5 MiB") {
		t.Errorf("an executor: got %v, want a refusal", err)
	}
}

// The dashboard has the same certificate as the API, and anybody can announce its port.
func TestClockRefusesAnotherServer(t *testing.T) {
	other := httptest.NewTLSServer(http.NotFoundHandler())
	defer other.Close()
	client := api.NewClient(other.Client().Transport.(*http.Transport).TLSClientConfig)
	if _, _, err := client.Clock(t.Context(), other.Listener.Addr().String()); err == nil {
		t.Error("a server without the API counts as a member")
	}
}
