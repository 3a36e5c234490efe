package api_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
)

// renew has ca sign a new certificate for the key in d.
func renew(t *testing.T, ca, d certs.Dir, name, ip string, kind cluster.Kind) {
	t.Helper()
	csr, err := d.Request(name, ip)
	must(t, err)
	cert, err := ca.Sign(csr, name, ip, kind)
	must(t, err)
	trusted, err := d.CA()
	must(t, err)
	must(t, d.Install(trusted, cert))
}

func clientOf(t *testing.T, d certs.Dir) *api.Client {
	t.Helper()
	conf, err := d.Clients()
	must(t, err)
	return api.NewMemberClient("", conf)
}

// Until its first view arrives, a new member cannot distinguish members from removed nodes.
func TestNewMemberTrustsNobody(t *testing.T) {
	s := serve(t, active(), admitter{})
	s.view = cluster.View{}
	expectError(t, clientOf(t, s.dirs["n3"]).Force(t.Context(), s.self), 403, api.CodeForbidden)
}

func TestRunnerGetsOnlyItsOwnCertificate(t *testing.T) {
	s := serve(t, active(), admitter{})
	runner := clientOf(t, s.dirs["n4"])
	sign := func(name string) ([]byte, error) {
		csr, err := s.dirs["n4"].Request(name, "127.0.0.2")
		must(t, err)
		return runner.Sign(t.Context(), s.self, csr)
	}
	if _, err := sign("n2"); err == nil {
		t.Error("the runner got the certificate of a manager")
	}
	text, err := sign("n4")
	must(t, err)
	block, _ := pem.Decode(text)
	cert, err := x509.ParseCertificate(block.Bytes)
	must(t, err)
	if got := cert.Subject.String(); got != "CN=n4,OU=runner" {
		t.Errorf("its renewed certificate is for %s", got)
	}
}

// A removed manager still has the CA's key. If it could pose as a member during
// 'certs rotate --ca', it would get a certificate or the key of the next CA.
func TestStolenCAKeyMakesNoMember(t *testing.T) {
	s := serve(t, active(), admitter{})
	t.Run("as a client", func(t *testing.T) {
		forged := issueNodeCerts(t, s.ca, "n2", "127.0.0.2")
		csr, err := forged.Request("n2", "127.0.0.2")
		must(t, err)
		_, err = clientOf(t, forged).Sign(t.Context(), s.self, csr)
		expectError(t, err, 403, api.CodeRemoved)
	})
	t.Run("as a runner that promotes itself", func(t *testing.T) {
		renew(t, s.ca, s.dirs["n4"], "n4", "127.0.0.2", cluster.Manager)
		expectError(t, clientOf(t, s.dirs["n4"]).Force(t.Context(), s.self), 403, api.CodeForbidden)
	})
	t.Run("as a server", func(t *testing.T) {
		impostor := serveAs(t, s.ca, active(), admitter{})
		impostor.view = s.view
		n1 := s.self
		n1.Ports = impostor.self.Ports
		err := clientOf(t, s.dirs["n2"]).Force(t.Context(), n1)
		if err == nil || impostor.node.forced > 0 {
			t.Errorf("the impostor got the request: %v", err)
		}
	})
}

// A member was removed, and another one has joined at its address. The former one still answers on
// the connection that the client has kept.
func TestARemovedNodeGetsNoRequestForItsSuccessor(t *testing.T) {
	s := serve(t, active(), admitter{})
	client := clientOf(t, s.dirs["n2"])
	must(t, client.Ping(t.Context(), s.self))
	successor := s.self
	successor.Key = cluster.KeyID([]byte("another key"))
	if err := client.Force(t.Context(), successor); !errors.Is(err, api.ErrWrongKey) || s.node.forced > 0 {
		t.Errorf("got %v and %d requests, want ErrWrongKey and none", err, s.node.forced)
	}
}

// replaceCA gives n1 and n2 certificates of a new CA, and makes them trust only that one.
func (s *service) replaceCA(t *testing.T) {
	t.Helper()
	next := newCA(t)
	oldPEM, err := s.ca.CA()
	must(t, err)
	nextPEM, err := next.CA()
	must(t, err)
	// The server comes last, so that it refuses the old CA only when its client is ready.
	for _, n := range [][2]string{{"n2", "127.0.0.2"}, {"n1", "127.0.0.1"}} {
		name, ip := n[0], n[1]
		must(t, s.dirs[name].Trust(slices.Concat(nextPEM, oldPEM), nil))
		renew(t, next, s.dirs[name], name, ip, cluster.Manager)
		must(t, s.dirs[name].Trust(nextPEM, nil))
	}
}

func TestOpenConnectionsEndWithTheirCA(t *testing.T) {
	s := serve(t, active(), admitter{})
	stolen, err := s.dirs["n2"].Pair()
	must(t, err)
	thief := api.NewClient(&tls.Config{Certificates: []tls.Certificate{stolen}, InsecureSkipVerify: true})
	member := clientOf(t, s.dirs["n2"])
	must(t, thief.Ping(t.Context(), s.self))
	must(t, member.Ping(t.Context(), s.self))
	s.replaceCA(t)

	if err := thief.Force(t.Context(), s.self); err == nil || s.node.forced > 0 {
		t.Fatalf("the certificate of the old CA still works: %v", err)
	}
	// A member notices nothing, so no election and no lease depends on the rotation.
	must(t, member.Force(t.Context(), s.self))
	if s.node.forced != 1 {
		t.Errorf("one request was carried out %d times", s.node.forced)
	}
}

// remove removes n2 from the cluster while the server runs.
func (s *service) remove(*testing.T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.view.Nodes = maps.Clone(s.view.Nodes)
	delete(s.view.Nodes, "n2")
	s.view.Removed = map[string]cluster.Tombstone{"n2": {Node: "n2"}}
}

// withhold sends the headers of a request from n2, and returns when the server waits for the body.
// finish sends the body, and returns the status.
func (s *service) withhold(t *testing.T, path string, in any) (finish func() int) {
	t.Helper()
	body, err := json.Marshal(in)
	must(t, err)
	conn, err := tls.Dial("tcp", s.server.Listener.Addr().String(), s.as(t, "n2"))
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	replies := bufio.NewReader(conn)
	send := func(text string) int {
		_, err := io.WriteString(conn, text)
		must(t, err)
		resp, err := http.ReadResponse(replies, nil)
		must(t, err)
		defer resp.Body.Close()
		return resp.StatusCode
	}
	const headers = "POST /api/v1/%s HTTP/1.1\r\nHost: n1\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n"
	if status := send(fmt.Sprintf(headers, path, len(body))); status != http.StatusContinue {
		t.Fatalf("the headers of %s got the status %d", path, status)
	}
	return func() int {
		status := send(string(body))
		if status == http.StatusContinue { // Forward also passes on that of the daemon
			status = send("")
		}
		return status
	}
}

// A member can send the headers of a request, and keep the body until it has lost its rights.
func TestWithheldBodyIsCheckedAgain(t *testing.T) {
	for name, c := range map[string]struct {
		meanwhile func(*service, *testing.T)
		want      int
	}{
		"no change": {func(*service, *testing.T) {}, http.StatusOK},
		"removal":   {(*service).remove, http.StatusForbidden},
		"new CA":    {(*service).replaceCA, http.StatusMisdirectedRequest},
	} {
		t.Run(name, func(t *testing.T) {
			s := serve(t, active(), admitter{})
			s.files = forwardToReader(t)
			csr, err := s.dirs["n2"].Request("n2", "127.0.0.2")
			must(t, err)
			requests := map[string]func() int{
				"sign":    s.withhold(t, "certificates/sign", api.SignRequest{CSR: csr}),
				"config":  s.withhold(t, "config", api.ConfigRequest{}),
				"restore": s.withhold(t, "files/restore", struct{}{}),
			}
			c.meanwhile(s, t)
			for request, finish := range requests {
				if status := finish(); status != c.want {
					t.Errorf("%s got the status %d, want %d", request, status, c.want)
				}
			}
		})
	}
}

// forwardToReader forwards to a daemon that reads the whole body, and then answers 200.
func forwardToReader(t *testing.T) http.Handler {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	must(t, err)
	t.Cleanup(func() { l.Close() })
	go http.Serve(l, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { _, _ = io.Copy(io.Discard, r.Body) }))
	return api.NewSocketClient(socket).Forward("file-sync")
}

// stuck is a file-sync whose waits end only with their context, or with release.
type stuck struct {
	api.Files
	began, release chan struct{}
}

func (s stuck) Wait(ctx context.Context, _ cluster.FilesWait) error {
	s.began <- struct{}{}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-s.release:
		return nil
	}
}

// The caller chooses the timeout. A wait costs file-sync time with each change, and its error names
// the files that are missing at its end.
func TestAWaitEndsWithTheMembership(t *testing.T) {
	for name, meanwhile := range map[string]func(*service, *testing.T){"removal": (*service).remove, "new CA": (*service).replaceCA} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, files := serve(t, active(), admitter{}), stuck{began: make(chan struct{}, 1)}
			s.files = forwardToFiles(t, files)
			stolen, err := s.dirs["n2"].Pair()
			must(t, err)
			thief := api.NewClient(&tls.Config{Certificates: []tls.Certificate{stolen}, InsecureSkipVerify: true})
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			result := make(chan error, 1)
			go func() { result <- thief.WaitFiles(ctx, s.self, cluster.FilesWait{Count: 1}) }()
			<-files.began
			meanwhile(s, t)
			if err := <-result; err == nil || errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("the wait has run until its timeout: %v", err)
			}
		})
	}
}

func TestAMembersWaitOutlastsANewCA(t *testing.T) {
	s, files := serve(t, active(), admitter{}), stuck{began: make(chan struct{}, 1), release: make(chan struct{})}
	s.files = forwardToFiles(t, files)
	member, result := clientOf(t, s.dirs["n2"]), make(chan error, 1)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	go func() { result <- member.WaitFiles(ctx, s.self, cluster.FilesWait{Count: 1}) }()
	<-files.began
	s.replaceCA(t)
	select {
	case <-files.began: // on a new connection
		close(files.release)
		must(t, <-result)
	case err := <-result:
		t.Fatalf("the wait has ended: %v", err)
	}
}
