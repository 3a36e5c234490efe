package api_test

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
)

// renew has ca sign a new certificate for the key in d.
func renew(t *testing.T, ca, d certs.Dir, name, ip string, kind cluster.Kind) {
	t.Helper()
	csr, err := d.Request(name, ip)
	check(t, err)
	cert, err := ca.Sign(csr, name, ip, kind)
	check(t, err)
	trusted, err := d.CA()
	check(t, err)
	check(t, d.Install(trusted, cert))
}

func clientOf(t *testing.T, d certs.Dir) *api.Client {
	t.Helper()
	conf, err := d.Clients()
	check(t, err)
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
		check(t, err)
		return runner.Sign(t.Context(), s.self, csr)
	}
	if _, err := sign("n2"); err == nil {
		t.Error("the runner got the certificate of a manager")
	}
	text, err := sign("n4")
	check(t, err)
	block, _ := pem.Decode(text)
	cert, err := x509.ParseCertificate(block.Bytes)
	check(t, err)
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
		check(t, err)
		_, err = clientOf(t, forged).Sign(t.Context(), s.self, csr)
		expectError(t, err, 403, api.CodeForbidden)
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

func TestOpenConnectionsEndWithTheirCA(t *testing.T) {
	s := serve(t, active(), admitter{})
	stolen, err := s.dirs["n2"].Pair()
	check(t, err)
	thief := api.NewClient(&tls.Config{Certificates: []tls.Certificate{stolen}, InsecureSkipVerify: true})
	member := clientOf(t, s.dirs["n2"])
	check(t, thief.Ping(t.Context(), s.self))
	check(t, member.Ping(t.Context(), s.self))

	next := newCA(t)
	oldPEM, err := s.ca.CA()
	check(t, err)
	nextPEM, err := next.CA()
	check(t, err)
	for name, ip := range map[string]string{"n1": "127.0.0.1", "n2": "127.0.0.2"} {
		check(t, s.dirs[name].Trust(slices.Concat(nextPEM, oldPEM), nil))
		renew(t, next, s.dirs[name], name, ip, cluster.Manager)
		check(t, s.dirs[name].Trust(nextPEM, nil))
	}

	if err := thief.Force(t.Context(), s.self); err == nil || s.node.forced > 0 {
		t.Fatalf("the certificate of the old CA still works: %v", err)
	}
	// A member notices nothing, so no election and no lease depends on the rotation.
	check(t, member.Force(t.Context(), s.self))
	if s.node.forced != 1 {
		t.Errorf("one request was carried out %d times", s.node.forced)
	}
}
