package certs

import (
	"crypto/tls"
	"errors"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// A member that intercepts a join must not get the token, because the token yields the CA's key.
func TestJoiningHostRefusesOtherMembers(t *testing.T) {
	ca := newCA(t)
	pin, err := ca.Pin()
	must(t, err)
	caPEM, err := ca.CA()
	must(t, err)
	for name, c := range map[string]struct {
		kind            cluster.Kind
		address, called string
		want            error
	}{
		"the manager that was called": {cluster.Manager, "10.0.0.1", "10.0.0.1", nil},
		"IPv6":                        {cluster.Manager, "fd00::1", "fd00::1", nil},
		"another manager":             {cluster.Manager, "10.0.0.2", "10.0.0.1", ErrWrongAddress},
		"loopback, which all have":    {cluster.Manager, "10.0.0.2", "127.0.0.1", ErrWrongAddress},
		"a runner in between":         {cluster.Runner, "10.0.0.4", "10.0.0.1", ErrWrongAddress},
		"the runner that was called":  {cluster.Runner, "10.0.0.4", "10.0.0.4", ErrNotManager},
	} {
		d := Dir(t.TempDir())
		csr, err := d.Request("n1", c.address)
		must(t, err)
		cert, err := ca.Sign(csr, "n1", c.address, c.kind)
		must(t, err)
		must(t, d.Install(caPEM, cert))
		server, err := d.ServerTLS()
		must(t, err)
		for _, client := range []*tls.Config{BootstrapTLS(pin, c.called), ClockTLS(pin, c.called)} {
			if _, _, err := handshake(t, server, client); !errors.Is(err, c.want) {
				t.Errorf("%s: got %v, want %v", name, err, c.want)
			}
		}
	}
}
