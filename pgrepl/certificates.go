package pgrepl

import (
	"context"
	"fmt"
	"strings"
)

// pairFile holds the server's certificate and its key. They share a file, so that a crash cannot
// leave one without the other.
func (c *Config) pairFile() string { return c.own("postgres.pem") }

// InstallCertificates stores the CAs that the server trusts, and its own certificate and key, all
// as PEM. A running server uses them for new connections.
func (a *Access) InstallCertificates(ctx context.Context, cas, pair []byte) (err error) {
	defer wrap(&err, "install certificates")
	if err := a.user.makeDir(a.cfg.own(""), 0o750); err != nil {
		return err
	}
	if err := a.user.refreshFile(a.cfg.own("ca.crt"), string(cas), 0o600); err != nil {
		return err
	}
	if err := a.user.writeFile(a.cfg.pairFile(), string(pair), 0o600); err != nil {
		return err
	}
	if a.data.postmaster() == 0 {
		return nil
	}
	return a.settings.reload(ctx)
}

// DeleteKey deletes the server's key and certificate. It turns TLS off until the next Prepare, so
// that the server can still start. It may be repeated.
func (a *Access) DeleteKey() error {
	conf, err := a.user.readOptional(a.cfg.staticFile())
	if err == nil {
		conf = strings.Replace(conf, "\nssl = 'on'\n", "\nssl = 'off'\n", 1)
		err = a.user.refreshFile(a.cfg.staticFile(), conf, 0o640)
	}
	if err == nil {
		err = a.user.remove(a.cfg.pairFile())
	}
	if err != nil {
		return fmt.Errorf("delete the key of postgresql: %w", err)
	}
	return nil
}
