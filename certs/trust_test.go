package certs

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// manager returns a node that has the CA's key.
func manager(t *testing.T, ca Dir, name, ip string) Dir {
	t.Helper()
	d := issueNodeCerts(t, ca, name, ip, time.Now())
	key, err := ca.CAKey()
	must(t, err)
	must(t, d.InstallCAKey(key))
	return d
}

// A CA rotation, step by step. After each step the first manager can resume it, and the two nodes
// trust each other.
func TestSuccession(t *testing.T) {
	ca := newCA(t)
	a, b := manager(t, ca, "n1", "127.0.0.2"), issueNodeCerts(t, ca, "n2", "127.0.0.3", time.Now())
	server, err := a.ServerTLS()
	must(t, err)
	client, err := b.ClientTLS("n1")
	must(t, err)
	meet := func(step string) {
		t.Helper()
		if peer, serverErr, clientErr := handshake(t, server, client); peer != "n2" || serverErr != nil || clientErr != nil {
			t.Errorf("%s: %q, %v, %v", step, peer, serverErr, clientErr)
		}
	}
	was, err := a.Info()
	must(t, err)
	stolen := a.copyOf(t)

	s, err := a.Succession("c1")
	must(t, err)
	if s.Begun {
		t.Error("Begun is true before any rotation")
	}
	other, err := a.Succession("c1")
	must(t, err)
	if bytes.Equal(s.New, other.New) {
		t.Error("Succession saved a new CA, want a fresh one each time")
	}
	both, next := slices.Concat(s.Old, s.New), slices.Concat(s.New, s.Old)
	for _, step := range []struct {
		name   string
		do     func() error
		signer string // signer of a's certificate afterwards: the old or the new CA
		begun  bool
	}{
		{"a trusts both", func() error { return a.Trust(both, s.Key) }, "old", true},
		{"b trusts both", func() error { return b.Trust(both, nil) }, "old", true},
		{"a's certificate is renewed before", func() error { return reissue(t, a, a, "n1", "127.0.0.2") }, "old", true},
		{"the new one signs", func() error { return a.Trust(next, s.Key) }, "old", true},
		{"again", func() error { return a.Trust(next, s.Key) }, "old", true},
		{"b trusts the new order", func() error { return b.Trust(next, nil) }, "old", true},
		{"b's certificate", func() error { return reissue(t, a, b, "n2", "127.0.0.3") }, "old", true},
		{"a's certificate", func() error { return reissue(t, a, a, "n1", "127.0.0.2") }, "new", true},
		{"b trusts the new one alone", func() error { return b.Trust(s.New, nil) }, "new", true},
		{"a trusts the new one alone", func() error { return a.Trust(s.New, s.Key) }, "new", false},
	} {
		must(t, step.do())
		meet(step.name)
		has, err := a.Info()
		must(t, err)
		if (has.Signer == was.Signer) != (step.signer == "old") {
			t.Errorf("%s: a's is signed by %s", step.name, has.Signer)
		}
		found, err := a.Succession("c1")
		must(t, err)
		if found.Begun != step.begun || step.begun && !(bytes.Equal(found.New, s.New) && bytes.Equal(found.Old, s.Old) && bytes.Equal(found.Key, s.Key)) {
			t.Errorf("%s: Succession does not resume the same rotation: begun %v", step.name, found.Begun)
		}
	}
	if _, err := os.Stat(a.NextCAKeyFile()); err == nil {
		t.Error("the next CA's key file still exists after the rotation")
	}
	conf, err := stolen.ClientTLS("n1")
	must(t, err)
	conf.VerifyConnection = nil // the server must refuse
	if _, serverErr, _ := handshake(t, server, conf); serverErr == nil {
		t.Error("the server accepts a certificate of the old CA")
	}
	if pin, err := a.Pin(); err != nil || pin == pinOfOnly(t, s.Old) {
		t.Errorf("tokens name the old CA: %v", err)
	}
}

// Trust rejects CAs that did not sign the node's certificate, and a key that belongs to none of
// them.
func TestTrustRefuses(t *testing.T) {
	ca := newCA(t)
	d := manager(t, ca, "n1", "127.0.0.2")
	s, err := d.Succession("c1")
	must(t, err)
	foreign, err := newCA(t).CAKey()
	must(t, err)
	before, err := d.CA()
	must(t, err)
	wantErr(t, d.Trust(s.New, s.Key), ErrMismatch)
	wantErr(t, d.Trust(slices.Concat(s.Old, s.New), foreign), ErrMismatch)
	for _, text := range []string{"", "no PEM", string(s.Key), string(s.Old) + "rest"} {
		if err := d.Trust([]byte(text), nil); err == nil {
			t.Errorf("Trust accepted %q as CAs", text)
		}
	}
	if now, err := d.CA(); err != nil || !bytes.Equal(before, now) {
		t.Errorf("ca.crt was changed, %v", err)
	}
	if _, err := issueNodeCerts(t, ca, "n2", "127.0.0.3", time.Now()).Succession("c1"); !errors.Is(err, ErrNoCA) {
		t.Errorf("without the key: %v", err)
	}
}

func reissue(t *testing.T, by, d Dir, name, ip string) error {
	t.Helper()
	csr, err := d.Request(name, ip)
	must(t, err)
	cert, err := by.Sign(csr, name, ip, cluster.Manager)
	must(t, err)
	cas, err := d.CA()
	must(t, err)
	return d.Install(cas, cert)
}

func (d Dir) copyOf(t *testing.T) Dir {
	t.Helper()
	c := Dir(t.TempDir())
	must(t, os.CopyFS(string(c), os.DirFS(string(d))))
	return c
}

func pinOfOnly(t *testing.T, text []byte) string {
	t.Helper()
	ca, err := parseCert(text)
	must(t, err)
	return pinOf(ca)
}
