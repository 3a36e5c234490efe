package api_test

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/certs/certstest"
	"github.com/understudy-ha/understudy/cluster"
)

// newCA returns the certificate directory of a first node, which holds the CA.
func newCA(t *testing.T) certs.Dir {
	t.Helper()
	d := certs.Dir(filepath.Join(t.TempDir(), "ssl"))
	must(t, d.NewCA("c1"))
	return d
}

// issueNodeCerts returns the certificate directory of a node that ca has signed. n4 is a runner.
func issueNodeCerts(t *testing.T, ca certs.Dir, name, ip string) certs.Dir {
	t.Helper()
	kind := cluster.Manager
	if name == "n4" {
		kind = cluster.Runner
	}
	if name == "w" {
		kind = cluster.Witness
	}
	return certstest.Issue(t, ca, name, ip, kind)
}

type admitter struct{ err error }

func (a admitter) Admit(_ context.Context, r api.JoinRequest) (api.JoinReply, error) {
	return api.JoinReply{Active: "n1", GossipKey: r.TokenID}, a.err
}

// exports is a fake that holds one export.
type exports struct{}

func (exports) List() (any, error) { return []map[string]string{{"id": "d1"}}, nil }

func (exports) Open(id string) (io.ReadCloser, int64, error) {
	text := strings.Repeat("{}\n", maxBody/2)
	switch id {
	case "d1":
		return io.NopCloser(strings.NewReader(text)), int64(len(text)), nil
	case "short":
		return io.NopCloser(strings.NewReader(text)), int64(len(text)) + 1, nil
	}
	return nil, 0, errors.New("no such divergence")
}

const maxBody = 1 << 20

// service is the API of n1 over mutual TLS; n3 was removed, n4 is a runner, and n9
// never was a member.
type service struct {
	files  http.Handler
	node   *fakeNode
	mu     sync.Mutex // guards view while a request runs
	view   cluster.View
	ca     certs.Dir
	dirs   map[string]certs.Dir // by node
	server *httptest.Server
	self   cluster.Node
}

func serve(t *testing.T, node *fakeNode, admit api.Admitter) *service {
	t.Helper()
	return serveAs(t, newCA(t), node, admit)
}

// serveAs is like serve, for the cluster with this CA.
func serveAs(t *testing.T, ca certs.Dir, node *fakeNode, admit api.Admitter) *service {
	t.Helper()
	s := &service{node: node, ca: ca, view: cluster.View{
		Info: &cluster.Info{ID: "c1"}, Removed: map[string]cluster.Tombstone{"n3": {Node: "n3"}},
		Nodes: map[string]cluster.Node{},
	}}
	s.dirs = map[string]certs.Dir{"n1": issueNodeCerts(t, ca, "n1", "127.0.0.1")}
	for _, name := range []string{"n2", "n3", "n4", "n9"} {
		s.dirs[name] = issueNodeCerts(t, ca, name, "127.0.0.2")
	}
	for name, kind := range map[string]cluster.Kind{"n1": cluster.Manager, "n2": cluster.Manager, "n4": cluster.Runner} {
		key, err := s.dirs[name].KeyID()
		must(t, err)
		s.view.Nodes[name] = cluster.Node{Name: name, Address: "127.0.0.2", Kind: kind, Key: key}
	}
	conf, err := s.dirs["n1"].ServerTLS()
	must(t, err)
	s.server = httptest.NewUnstartedServer(api.Handler(api.Backend{
		HasUntrustedCA: s.dirs["n1"].UntrustedCACheck(), Backups: echoSessions{},
		Node: node, Voter: node, Admit: admit, Caller: certs.Peer, Divergences: exports{}, Certificates: signer{ca: ca},
		Drill: func(_ context.Context, open bool) error { node.drilled = append(node.drilled, open); return node.err },
		View:  s.currentView, NewerConfig: newerConfig,
		Verdict: func() cluster.VerdictReport { return cluster.VerdictReport{UnusableLeader: "n2"} },
		Jobs:    http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "null") }),
		Files:   http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { s.files.ServeHTTP(w, r) }),
	}))
	s.server.Config.ErrorLog = log.New(io.Discard, "", 0)
	s.server.Listener = tls.NewListener(s.server.Listener, conf) // StartTLS has a certificate of its own
	s.server.Start()
	t.Cleanup(s.server.Close)
	s.self = cluster.Node{Name: "n1", Address: "127.0.0.1", Key: s.view.Nodes["n1"].Key, Ports: cluster.Ports{API: s.server.Listener.Addr().(*net.TCPAddr).Port}}
	return s
}

func (s *service) currentView() cluster.View {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.view
}

// as returns the TLS settings of a member.
func (s *service) as(t *testing.T, name string) *tls.Config {
	t.Helper()
	conf, err := s.dirs[name].ClientTLS("127.0.0.1")
	must(t, err)
	return conf
}

// expectError fails unless err is a response with this status and code.
func expectError(t *testing.T, err error, status int, code string) {
	t.Helper()
	var e *api.Error
	if !errors.As(err, &e) || e.Code != code || e.Status != status || e.Message == "" {
		t.Errorf("got %v (%+v), want %d %s", err, e, status, code)
	}
}

// signer signs as handler-runner does.
type signer struct {
	api.Certificates
	ca certs.Dir
}

func (s signer) Sign(n cluster.Node, csr []byte) ([]byte, error) {
	return s.ca.Sign(csr, n.Name, n.Address, n.Kind)
}
