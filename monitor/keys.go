package monitor

import (
	"os"
	"path/filepath"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

// renewalTimeout is how long Consul and PostgreSQL may take to use a new certificate.
const renewalTimeout = 10 * time.Minute

// unreadableKey returns the name of a file that Consul or handler-runner needs and could not read,
// or "". They have read it at their start, so only the next boot would show that.
func (v *vitals) unreadableKey() string {
	const groupRead = 0o040 // Consul has a user of its own
	d := v.host.Certs
	for _, file := range []string{d.CAFile(), d.CertFile(), d.KeyFile()} {
		_, unreadable := os.ReadFile(file)
		if info, err := os.Stat(file); unreadable != nil || err != nil || info.Mode()&groupRead == 0 {
			return filepath.Base(file)
		}
	}
	if file := d.DamagedFile(); file != "" {
		return filepath.Base(file)
	}
	if _, err := v.host.Secret(registry.HolderHandlerRunner); err != nil {
		return "handler-runner.token"
	}
	return ""
}

// lacksCAKey reports whether this is a manager that could not renew its certificate.
func (v *vitals) lacksCAKey() bool {
	return v.host.Record.Node.Kind == cluster.Manager && v.host.Certs.LacksCAKey()
}

// isRenewalStuck reports whether Consul or PostgreSQL keeps the former certificate. That one
// expires long before the one in the node's file.
func (v *vitals) isRenewalStuck() bool {
	info, err := os.Stat(v.host.Certs.RenewingFile())
	return err == nil && time.Since(info.ModTime()) > renewalTimeout
}
