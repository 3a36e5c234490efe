package pgrepl

import (
	"context"
	"fmt"
	"strings"
)

// pairFile holds the server's certificate and its key. They share a file, so that a crash cannot
// leave one without the other.
func (s *Server) pairFile() string { return s.own("postgres.pem") }

// InstallCertificates stores the CAs that the server trusts, and its own certificate and key, all
// as PEM. A running server uses them for new connections.
func (s *Server) InstallCertificates(ctx context.Context, cas, pair []byte) error {
	if err := s.installCertificates(ctx, cas, pair); err != nil {
		return fmt.Errorf("install certificates: %w", err)
	}
	return nil
}

func (s *Server) installCertificates(ctx context.Context, cas, pair []byte) error {
	if err := s.makeDir(s.own(""), 0o750); err != nil {
		return err
	}
	if err := s.refreshFile(s.own("ca.crt"), string(cas), 0o600); err != nil {
		return err
	}
	if err := s.writeFile(s.pairFile(), string(pair), 0o600); err != nil {
		return err
	}
	if s.postmaster() == 0 {
		return nil
	}
	return s.reload(ctx)
}

// DeleteKey deletes the server's key and certificate. It turns TLS off until the next Prepare, so
// that the server can still start. It may be repeated.
func (s *Server) DeleteKey() error {
	conf, err := s.readOptional(s.staticFile())
	if err == nil {
		conf = strings.Replace(conf, "\nssl = 'on'\n", "\nssl = 'off'\n", 1)
		err = s.refreshFile(s.staticFile(), conf, 0o640)
	}
	if err == nil {
		err = removeFiles(s.pairFile())
	}
	if err != nil {
		return fmt.Errorf("delete the key of postgresql: %w", err)
	}
	return nil
}
