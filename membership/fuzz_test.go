package membership

import (
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
)

// Whatever the holder of a token sends, it gets no certificate for the address of another member,
// and the CA's key only as a manager.
func FuzzJoinRequest(f *testing.F) {
	a, own := Admitter{Certs: certs.Dir(f.TempDir()), Version: "v1"}, certs.Dir(f.TempDir())
	if err := errors.Join(a.Certs.NewCA("c1"), a.Certs.NewGossipKey()); err != nil {
		f.Fatal(err)
	}
	// The members of a cluster share an address family, so each family needs a view.
	viewFor := func(address string) cluster.View {
		n1 := cluster.Node{Name: "n1", Address: "10.0.0.1", Kind: cluster.Manager}
		if strings.Contains(address, ":") {
			n1.Address = "fd00::1"
		}
		return cluster.View{Info: &cluster.Info{ID: "c1"}, Nodes: map[string]cluster.Node{"n1": n1}}
	}
	for _, seed := range []struct {
		address string
		isValid bool
	}{
		{"10.0.0.3", true}, {"fd00::3", true}, {"10.0.0.1", false}, {"fd00::1", false},
		{"::ffff:10.0.0.1", false}, {"FD00:0::1", false}, {"fd00::1%eth0", false},
	} {
		for _, kind := range []cluster.Kind{cluster.Manager, cluster.Runner} {
			n := cluster.Node{Name: "n3", Address: seed.address, Kind: kind, Version: "v1"}
			// A refused request is not examined, so some seeds must be valid.
			if err := a.validate(viewFor(n.Address), n); seed.isValid && err != nil {
				f.Fatalf("the seed %s is refused: %v", n.Address, err)
			}
			f.Add(fmt.Appendf(nil, `{"node": {"name": %q, "address": %q, "kind": %q, "version": %q}}`,
				n.Name, n.Address, n.Kind, n.Version))
		}
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		var r api.JoinRequest
		if json.Unmarshal(body, &r) != nil {
			return
		}
		view := viewFor(r.Node.Address)
		if a.validate(view, r.Node) != nil {
			return
		}
		var err error
		r.CSR, err = own.Request(r.Node.Name, r.Node.Address)
		must(t, err)
		reply, err := a.sign(view, r)
		must(t, err) // by now the token would be spent
		block, _ := pem.Decode(reply.Certificate)
		cert, err := x509.ParseCertificate(block.Bytes)
		must(t, err)
		for name, member := range view.Nodes {
			if (cert.VerifyHostname(member.Address) == nil) != (cert.Subject.CommonName == name) {
				t.Errorf("%s got a certificate for %v; %s is at %s", cert.Subject, cert.IPAddresses, name, member.Address)
			}
		}
		manager := r.Node.Kind == cluster.Manager
		if (len(reply.CAKey) > 0) != manager || (len(cert.Subject.OrganizationalUnit) == 0) != manager {
			t.Errorf("a %s got a certificate for %s and %d bytes of the CA's key", r.Node.Kind, cert.Subject, len(reply.CAKey))
		}
	})
}
