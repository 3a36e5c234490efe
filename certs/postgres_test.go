package certs

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net/netip"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// A database superuser can read PostgreSQL's key. That key must not pass for a node's, as a client
// or as a server.
func TestPostgresCertificateIsNotANode(t *testing.T) {
	ca := newCA(t)
	text, err := ca.IssuePostgres("n1", "127.0.0.2", netip.MustParseAddr("10.0.0.100"))
	must(t, err)
	stolen, err := tls.X509KeyPair(text, text)
	must(t, err)
	must(t, stolen.Leaf.VerifyHostname("10.0.0.100"))
	member := issueNodeCerts(t, ca, "n2", "127.0.0.3", time.Now())

	server, err := member.ServerTLS()
	must(t, err)
	thief := &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{stolen}}
	if name, _, err := handshake(t, server, thief); name != "" || err != nil {
		t.Errorf("the caller passes for %q; %v", name, err)
	}

	caPEM, err := ca.CA()
	must(t, err)
	block, _ := pem.Decode(caPEM)
	stolen.Certificate = append(stolen.Certificate, block.Bytes)
	impostor := &tls.Config{Certificates: []tls.Certificate{stolen}}
	client, err := member.ClientTLS("127.0.0.2")
	must(t, err)
	if _, _, err := handshake(t, impostor, client); !errors.Is(err, errPostgresCert) {
		t.Errorf("a member calls the impostor: %v", err)
	}
	pin, err := ca.Pin()
	must(t, err)
	if _, _, err := handshake(t, impostor, BootstrapTLS(pin, "127.0.0.2")); !errors.Is(err, errPostgresCert) {
		t.Errorf("a host joins at the impostor: %v", err)
	}
}

// A witness can point Consul's DNS at any host. Clients must be able to tell that from a database.
func TestOnlyPostgresHasTheDNSNames(t *testing.T) {
	ca := newCA(t)
	leafOf := func(text []byte, err error) *x509.Certificate {
		must(t, err)
		block, _ := pem.Decode(text[bytes.Index(text, []byte("-----BEGIN CERTIFICATE")):])
		cert, err := x509.ParseCertificate(block.Bytes)
		must(t, err)
		return cert
	}
	postgres := leafOf(ca.IssuePostgres("n1", "10.0.0.1", netip.Addr{}))
	csr, err := Dir(t.TempDir()).Request("active", "10.0.0.2")
	must(t, err)
	for _, name := range []string{"active.understudy.service.consul", "standby.understudy.service.consul", "understudy.service.consul"} {
		must(t, postgres.VerifyHostname(name))
		for _, kind := range []cluster.Kind{cluster.Manager, cluster.Runner, cluster.Witness} {
			if leafOf(ca.Sign(csr, "active", "10.0.0.2", kind)).VerifyHostname(name) == nil {
				t.Errorf("the certificate of a %s is valid for %s", kind, name)
			}
		}
	}
}
