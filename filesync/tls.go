package filesync

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
)

// bepProtocol is what Syncthing's peers agree on during the handshake.
// See https://docs.syncthing.net/specs/bep-v1.html.
const bepProtocol = "bep/1.0"

// tlsConfig serves both directions. It lets in every valid certificate of the cluster's CA; the
// network then checks that the certificate is the current one of a member.
func (o Options) tlsConfig() *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		Certificates:           []tls.Certificate{o.Certificate},
		NextProtos:             []string{bepProtocol},
		ClientAuth:             tls.RequireAnyClientCert,
		SessionTicketsDisabled: true,
		InsecureSkipVerify:     true, // VerifyConnection does it: there is no host name to check
		VerifyConnection:       o.verify,
	}
}

func (o Options) verify(s tls.ConnectionState) error {
	if len(s.PeerCertificates) != 1 {
		return errors.New("peer must send one certificate")
	}
	leaf := s.PeerCertificates[0]
	_, err := leaf.Verify(x509.VerifyOptions{Roots: o.CA, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	if err != nil {
		o.Logger.Warn("refused a peer", "peer", leaf.Subject.CommonName, "err", err)
		return fmt.Errorf("certificate of %q: %w", leaf.Subject.CommonName, err)
	}
	return nil
}
