package membership

import (
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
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
	view := cluster.View{Info: &cluster.Info{ID: "c1"}, Nodes: map[string]cluster.Node{
		"n1": {Name: "n1", Address: "10.0.0.1", Kind: cluster.Manager},
		"n2": {Name: "n2", Address: "fd00::2", Kind: cluster.Manager},
	}}
	for _, address := range []string{"10.0.0.3", "10.0.0.1", "::ffff:10.0.0.1", "FD00:0::2", "fd00::2%eth0"} {
		for _, kind := range []cluster.Kind{cluster.Manager, cluster.Runner} {
			f.Add(fmt.Appendf(nil, `{"node": {"name": "n3", "address": %q, "kind": %q, "version": "v1"}}`, address, kind))
		}
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		var r api.JoinRequest
		if json.Unmarshal(body, &r) != nil || a.validate(view, r.Node) != nil {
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
