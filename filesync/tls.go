package filesync

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/logs"
)

// bepProtocol is what Syncthing's peers agree on during the handshake.
// See https://docs.syncthing.net/specs/bep-v1.html.
const bepProtocol = "bep/1.0"

// tlsConfig serves both directions. It lets in the valid certificates of managers and runners. The
// network then checks that the certificate has the name, key and kind of a member.
func (o Options) tlsConfig() *tls.Config {
	o.Logger = logs.Throttle(logs.CutValues(o.Logger, logs.Short), 1) // anybody can begin a handshake
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		GetCertificate:         func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return o.leaf() },
		GetClientCertificate:   func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return o.leaf() },
		NextProtos:             []string{bepProtocol},
		ClientAuth:             tls.RequireAnyClientCert,
		SessionTicketsDisabled: true,
		InsecureSkipVerify:     true, // VerifyConnection does it: there is no host name to check
		VerifyConnection:       o.verify,
	}
}

// leaf returns this node's certificate without its chain.
func (o Options) leaf() (*tls.Certificate, error) {
	cert, err := o.Certificate()
	if err != nil {
		o.Logger.Warn("cannot read this node's certificate", "error", err)
		return nil, err
	}
	cert.Certificate = cert.Certificate[:1]
	return &cert, nil
}

func (o Options) verify(s tls.ConnectionState) error {
	if len(s.PeerCertificates) != 1 {
		return errors.New("peer must send one certificate")
	}
	leaf := s.PeerCertificates[0]
	// A record in Consul can be forged, but a certificate cannot. A manager's has no unit.
	if units := leaf.Subject.OrganizationalUnit; len(units) > 0 && !slices.Equal(units, []string{string(cluster.Runner)}) {
		return fmt.Errorf("%s shows a %s certificate, and only managers and runners get files", leaf.Subject.CommonName, units[0])
	}
	roots, err := o.CAs()
	if err == nil {
		_, err = leaf.Verify(x509.VerifyOptions{Roots: roots, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	}
	if err != nil {
		o.Logger.Warn("refused a peer", "peer", leaf.Subject.CommonName, "err", err)
		return fmt.Errorf("certificate of %q: %w", leaf.Subject.CommonName, err)
	}
	return nil
}
