// Package certstest makes CAs and the certificates of nodes for tests.
package certstest

import (
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
)

// FirstNode returns the directory of a manager that holds a new CA, and a certificate from that CA.
func FirstNode(t testing.TB, name, address string) certs.Dir {
	t.Helper()
	d := newDir(t)
	must(t, d.NewCA("c1"))
	install(t, d, d, name, address, cluster.Manager)
	return d
}

// Issue returns the directory of a node that trusts ca, and has a certificate from it.
func Issue(t testing.TB, ca certs.Dir, name, address string, kind cluster.Kind) certs.Dir {
	t.Helper()
	d := newDir(t)
	install(t, ca, d, name, address, kind)
	return d
}

func newDir(t testing.TB) certs.Dir { return certs.Dir(filepath.Join(t.TempDir(), "ssl")) }

func install(t testing.TB, ca, d certs.Dir, name, address string, kind cluster.Kind) {
	t.Helper()
	csr, err := d.Request(name, address)
	must(t, err)
	cert, err := ca.Sign(csr, name, address, kind)
	must(t, err)
	trusted, err := ca.CA()
	must(t, err)
	must(t, d.Install(trusted, cert))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
