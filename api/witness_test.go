package api_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
)

// A witness can write its own record. A manager must send it nothing that is meant for a manager,
// not even on a connection that was opened while the record was true.
func TestWitnessCannotPassForAManager(t *testing.T) {
	t.Run("at its address", func(t *testing.T) { witnessPosesAsManager(t, "127.0.0.3") })
	t.Run("through a relay on the manager", func(t *testing.T) { witnessPosesAsManager(t, "127.0.0.1") })
}

func witnessPosesAsManager(t *testing.T, address string) {
	ca := newCA(t)
	own := issueNodeCerts(t, ca, "w", "127.0.0.3")
	conf, err := own.ServerTLS()
	must(t, err)
	l, err := tls.Listen("tcp", address+":0", conf)
	must(t, err)
	var requests atomic.Int32
	server := &httptest.Server{Listener: l, Config: &http.Server{
		Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { requests.Add(1) }), ErrorLog: log.New(io.Discard, "", 0),
	}}
	server.Start()
	defer server.Close()
	key, err := own.KeyID()
	must(t, err)
	clients, err := issueNodeCerts(t, ca, "n1", "127.0.0.1").Clients()
	must(t, err)
	manager := api.NewMemberClient("127.0.0.1", clients)

	n := cluster.Node{Name: "w", Kind: cluster.Witness, Address: address, Key: key, Ports: cluster.Ports{API: l.Addr().(*net.TCPAddr).Port}}
	must(t, manager.Ping(t.Context(), n))
	if err := manager.Force(t.Context(), n); err == nil || !strings.Contains(err.Error(), "w is a witness") {
		t.Errorf("a request for a database: got %v, want a refusal", err)
	}
	n.Kind = cluster.Manager
	var wrongHost x509.HostnameError
	if err := manager.Trust(t.Context(), n, nil, []byte("the CA's key")); !errors.As(err, &wrongHost) || len(wrongHost.Certificate.IPAddresses) > 0 {
		t.Errorf("sending the CA's key: got %v, want a certificate without any address", err)
	}
	if got := requests.Load(); got != 1 {
		t.Errorf("the witness got %d requests, want only the ping", got)
	}
}

// The witness forges its record between the checks of the headers and of the body.
func TestWitnessRenewsOnlyAsAWitness(t *testing.T) {
	ca := newCA(t)
	own := issueNodeCerts(t, ca, "w", "127.0.0.3")
	key, err := own.KeyID()
	must(t, err)
	caller := cluster.Node{Name: "w", Kind: cluster.Witness, Key: key}
	reads, forgedRead := 0, 2
	handler := api.Handler(api.Backend{
		Certificates: signer{ca: ca}, Caller: func(*tls.ConnectionState) cluster.Node { return caller },
		View: func() cluster.View {
			n := cluster.Node{Name: "w", Kind: cluster.Witness, Key: key, Address: "127.0.0.3"}
			if reads++; reads == forgedRead {
				n.Kind = cluster.Manager
			}
			return cluster.View{Nodes: map[string]cluster.Node{"w": n}}
		},
	})
	csr, err := own.Request("w", "127.0.0.3")
	must(t, err)
	body, err := json.Marshal(api.SignRequest{CSR: csr})
	must(t, err)
	sign := func() *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/api/v1/certificates/sign", bytes.NewReader(body)))
		return w
	}
	var reply api.SignReply
	must(t, json.Unmarshal(sign().Body.Bytes(), &reply))
	block, _ := pem.Decode(reply.Certificate)
	if block == nil {
		t.Fatal("the witness got no certificate")
	}
	cert, err := x509.ParseCertificate(block.Bytes)
	must(t, err)
	if got := certs.Peer(&tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{cert}}}); got.Kind != cluster.Witness {
		t.Errorf("the witness got the certificate of a %s", got.Kind)
	}
	if cert.VerifyHostname("127.0.0.3") == nil || !slices.Contains(cert.DNSNames, "server.understudy.consul") {
		t.Errorf("the certificate is for %v and %v, want Consul's servers and not the address", cert.DNSNames, cert.IPAddresses)
	}
	reads, forgedRead = 0, 1
	if got := sign().Code; got != http.StatusForbidden {
		t.Errorf("with a forged record: got status %d, want 403", got)
	}
}
