package monitor

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

func TestAKeyThatConsulCannotReadIsReported(t *testing.T) {
	h := &node.Host{Layout: config.Paths(t.TempDir())}
	h.Certs = certs.Dir(h.Layout.SSL)
	v, d := vitals{host: h}, h.Certs
	expect := func(want string, err error) {
		t.Helper()
		if got := v.unreadableKey(); err != nil || got != want {
			t.Fatalf("got %q, want %q: %v", got, want, err)
		}
	}
	expect("ca.crt", nil)
	err := d.NewCA("test")
	csr, requested := d.Request("a", "10.0.0.1")
	cert, signed := d.Sign(csr, "a", "10.0.0.1", "manager")
	ca, read := d.CA()
	expect("handler-runner.token", errors.Join(err, requested, signed, read, d.Install(ca, cert)))
	_, err = h.MakeSecrets()
	expect("", err)
	expect("node.key", os.Chmod(d.KeyFile(), 0o600))
	expect("", os.Chmod(d.KeyFile(), 0o640))
	for _, file := range []string{d.KeyFile(), d.CertFile(), d.CAFile()} {
		expect(filepath.Base(file), os.Truncate(file, 100))
	}
}

func TestAManagerThatCannotSignIsReported(t *testing.T) {
	h := &node.Host{Certs: certs.Dir(t.TempDir())}
	v, other := vitals{host: h}, certs.Dir(t.TempDir())
	expect := func(want bool, err error) {
		t.Helper()
		if got := v.lacksCAKey(); err != nil || got != want {
			t.Fatalf("got %v, want %v: %v", got, want, err)
		}
	}
	h.Record.Node.Kind = cluster.Manager
	expect(false, errors.Join(h.Certs.NewCA("test"), other.NewCA("test")))
	expect(true, os.Rename(other.CAKeyFile(), h.Certs.CAKeyFile()))
	expect(true, os.Remove(h.Certs.CAKeyFile()))
	h.Record.Node.Kind = cluster.Witness
	expect(false, nil)
	h.Record.Node.Kind, h.Certs = cluster.Manager, certs.Dir(t.TempDir())
	expect(false, errors.Join(h.Certs.NewCA("test"), os.Truncate(h.Certs.CAFile(), 100))) // the key is fine
}

func TestAStuckRenewalIsReported(t *testing.T) {
	v := vitals{host: &node.Host{Certs: certs.Dir(t.TempDir())}}
	marker, long := v.host.Certs.RenewingFile(), time.Now().Add(-time.Hour)
	if v.isRenewalStuck() {
		t.Error("no renewal has begun")
	}
	if err := os.WriteFile(marker, nil, 0o644); err != nil || v.isRenewalStuck() {
		t.Errorf("a renewal that has just begun is stuck: %v", err)
	}
	if err := os.Chtimes(marker, long, long); err != nil || !v.isRenewalStuck() {
		t.Errorf("a renewal that began an hour ago is not stuck: %v", err)
	}
}
