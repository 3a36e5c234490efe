package membership

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

// members is a fake cluster in which one chosen call fails.
type members struct {
	t     *testing.T
	nodes map[string]cluster.Node
	dirs  map[string]certs.Dir

	calls  int
	failAt int  // this call fails; 0: none
	done   bool // fail after the call has taken effect
	away   string
	each   func() // after each call
}

var errBroken = errors.New("the connection broke")

func newMembers(t *testing.T) *members {
	m := &members{t: t, nodes: map[string]cluster.Node{}, dirs: map[string]certs.Dir{}}
	first := certs.Dir(filepath.Join(t.TempDir(), "n1"))
	must(t, first.NewCA("c1"))
	m.dirs["n1"] = first
	m.admit("n1", cluster.Manager)
	m.admit("n2", cluster.Manager)
	m.admit("r1", cluster.Runner)
	return m
}

// admit admits a node through n1.
func (m *members) admit(name string, kind cluster.Kind) { m.admitThrough("n1", name, kind) }

func (m *members) admitThrough(manager, name string, kind cluster.Kind) {
	m.t.Helper()
	d, by := certs.Dir(filepath.Join(m.t.TempDir(), name)), m.dirs[manager]
	if name == "n1" {
		d = by
	}
	m.dirs[name] = d
	m.nodes[name] = cluster.Node{Name: name, Kind: kind, Address: fmt.Sprintf("127.0.0.%d", 10+len(m.nodes))}
	must(m.t, m.sign(by, name))
	if kind == cluster.Manager && name != "n1" {
		key, err := by.CAKey()
		must(m.t, err)
		must(m.t, d.InstallCAKey(key))
	}
}

// sign gives a node a certificate. A new node also gets the signer's CAs.
func (m *members) sign(by certs.Dir, name string) error {
	n, d := m.nodes[name], m.dirs[name]
	csr, err := d.Request(name, n.Address)
	must(m.t, err)
	cert, err := by.Sign(csr, name, n.Address, n.Kind)
	if err != nil {
		return err
	}
	cas, err := d.CA()
	if errors.Is(err, os.ErrNotExist) {
		cas, err = by.CA()
	}
	must(m.t, err)
	return d.Install(cas, cert)
}

func (m *members) call(n cluster.Node, do func(certs.Dir) error) error {
	m.calls++
	if n.Name == m.away || m.calls == m.failAt && !m.done {
		return errBroken
	}
	err := do(m.dirs[n.Name])
	if m.each != nil {
		m.each()
	}
	if m.calls == m.failAt {
		return errBroken
	}
	return err
}

func (m *members) Certificates(_ context.Context, n cluster.Node, out any) error {
	return m.call(n, func(d certs.Dir) (err error) { *out.(*certs.Trusted), err = d.Info(); return err })
}

func (m *members) Trust(_ context.Context, n cluster.Node, cas, key []byte) error {
	if n.Kind == cluster.Runner && key != nil {
		m.t.Errorf("the runner %s is sent the key of a CA", n.Name)
	}
	return m.call(n, func(d certs.Dir) error { return d.Trust(cas, key) })
}

func (m *members) Renew(_ context.Context, n cluster.Node, _ any) error {
	return m.call(n, func(d certs.Dir) error {
		if n.Kind == cluster.Runner {
			d = m.dirs["n2"]
		}
		return m.sign(d, n.Name)
	})
}

// run rotates the CA from a manager.
func (m *members) run(from string) error { return m.rotation(from, m).Run(m.t.Context()) }

func (m *members) rotation(from string, peers CAPeers) CARotation {
	h := &node.Host{Certs: m.dirs[from], Record: node.Record{Node: m.nodes[from], Info: cluster.Info{ID: "c1"}}}
	return CARotation{Host: h, Peers: peers, Say: func(string) {},
		View: func(context.Context) (cluster.View, error) { return cluster.View{Nodes: maps.Clone(m.nodes)}, nil },
	}
}

// mustTrustEachOther fails unless every member trusts every other. That must hold at all times.
func (m *members) mustTrustEachOther(where string) {
	m.t.Helper()
	for a, from := range m.dirs {
		text, err := from.Cert()
		must(m.t, err)
		block, _ := pem.Decode(text)
		cert, err := x509.ParseCertificate(block.Bytes)
		must(m.t, err)
		for b, by := range m.dirs {
			cas, err := by.CA()
			must(m.t, err)
			roots := x509.NewCertPool()
			roots.AppendCertsFromPEM(cas)
			if _, err := cert.Verify(x509.VerifyOptions{Roots: roots}); err != nil {
				m.t.Errorf("%s: %s does not trust %s: %v", where, b, a, err)
			}
		}
	}
}

// ended fails unless all members trust only one CA, which differs from was, and managers sign with
// it.
func (m *members) ended(where string, was certs.Info) {
	m.t.Helper()
	var is string
	for name, d := range m.dirs {
		has, err := d.Info()
		must(m.t, err)
		if is == "" {
			is = has.CAs[0].Fingerprint
		}
		if len(has.CAs) != 1 || has.CAs[0].Fingerprint != is || has.Signer != is || is == was.Fingerprint {
			m.t.Errorf("%s: %s has %+v", where, name, has)
		}
		if _, err := os.Stat(d.NextCAKeyFile()); err == nil {
			m.t.Errorf("%s: %s still holds the key of a next CA", where, name)
		}
		if m.nodes[name].Kind == cluster.Manager {
			must(m.t, m.sign(d, name))
		}
	}
	m.mustTrustEachOther(where)
}

func (m *members) ca() certs.Info {
	has, err := m.dirs["n1"].Info()
	must(m.t, err)
	return has.CAs[0]
}

// Wherever the rotation is interrupted, all members still trust each other, and it can be repeated.
func TestCARotationInterruptedAnywhere(t *testing.T) {
	whole := newMembers(t)
	was := whole.ca()
	must(t, whole.run("n1"))
	whole.ended("without a failure", was)
	if whole.calls < 15 {
		t.Fatalf("only %d calls", whole.calls)
	}
	for at := 1; at <= whole.calls; at++ {
		for _, done := range []bool{false, true} {
			where := fmt.Sprintf("call %d fails, done %v", at, done)
			m := newMembers(t)
			was := m.ca()
			m.failAt, m.done = at, done
			m.each = func() { m.mustTrustEachOther(where) }
			if err := m.run("n1"); !errors.Is(err, errBroken) {
				t.Errorf("%s: %v", where, err)
			}
			m.mustTrustEachOther(where)
			m.failAt = 0
			if err := m.run("n1"); err != nil {
				t.Errorf("%s, repeated: %v", where, err)
			}
			m.ended(where, was)
		}
	}
}

// A manager may get the next CA's key before it is removed. The rotation after its removal must not
// end with that key, wherever it is interrupted.
func TestCARotationAfterRemoval(t *testing.T) {
	for at, failed := 1, true; failed; at++ {
		m := newMembers(t)
		m.admit("n3", cluster.Manager)
		m.failAt, m.done = 8, true // the managers trust both CAs
		if err := m.run("n1"); !errors.Is(err, errBroken) {
			t.Fatal(err)
		}
		copied, err := m.dirs["n3"].Info()
		must(t, err)
		delete(m.nodes, "n3")
		delete(m.dirs, "n3")
		m.calls, m.failAt = 0, at
		if failed = m.run("n1") != nil; failed {
			m.failAt = 0
			must(t, m.run("n1"))
		}
		if len(copied.CAs) != 2 {
			t.Fatalf("n3 has the CAs %+v, want two", copied.CAs)
		}
		for _, ca := range copied.CAs {
			m.ended(fmt.Sprintf("call %d fails", at), ca)
		}
	}
}

// A node that joins during the rotation ends up with the new CA.
func TestCARotationWithNewcomer(t *testing.T) {
	for at := 4; at <= 20; at++ {
		m := newMembers(t)
		was := m.ca()
		m.each = func() {
			if m.calls == at {
				m.admit("n3", cluster.Manager)
			}
		}
		if err := m.run("n1"); err != nil {
			t.Errorf("admitted at call %d: %v", at, err)
		}
		m.ended(fmt.Sprintf("admitted at call %d", at), was)
	}
}

// A manager answers only after its clone, and the clone needs a source whose CA it trusts.
func TestCARotationWithNewcomerThatClones(t *testing.T) {
	for at := 4; at <= 10; at++ {
		m, where := newMembers(t), fmt.Sprintf("admitted at call %d", at)
		was := m.ca()
		m.away, m.each = "n3", func() {
			if m.calls == at {
				m.admitThrough("n2", "n3", cluster.Manager)
			}
		}
		if err := m.run("n1"); !errors.Is(err, errBroken) {
			t.Fatalf("%s: %v", where, err)
		}
		must(t, m.sign(m.dirs["n1"], "n1")) // each round gives PostgreSQL a certificate of the signing CA
		m.mustTrustEachOther(where)
		m.away = ""
		must(t, m.run("n1"))
		m.ended(where, was)
	}
}

// A manager that joins after an interruption may have both CAs, and the key of the old one only.
func TestCARotationRepeatedOnNewcomer(t *testing.T) {
	m := newMembers(t)
	was := m.ca()
	m.failAt = 6 // only n1 trusts both
	if err := m.run("n1"); !errors.Is(err, errBroken) {
		t.Fatal(err)
	}
	m.admit("n3", cluster.Manager)
	m.each = func() { m.mustTrustEachOther("repeated") }
	must(t, m.run("n3"))
	m.ended("repeated", was)
}

// racing runs another rotation just before its first write.
type racing struct {
	*members
	other func()
}

func (r racing) Trust(ctx context.Context, n cluster.Node, cas, key []byte) error {
	r.other()
	return r.members.Trust(ctx, n, cas, key)
}

// Of two rotations that begin at the same time, one changes nothing.
func TestTwoCARotationsAtOnce(t *testing.T) {
	for calls := 1; ; calls++ {
		m := newMembers(t)
		was := m.ca()
		var first error
		other := sync.OnceFunc(func() {
			m.calls, m.failAt = 0, calls
			first = m.run("n1")
			m.failAt = 0
		})
		second := m.rotation("n2", racing{m, other}).Run(t.Context())
		where := fmt.Sprint("after ", calls, " calls of the other")
		m.mustTrustEachOther(where)
		if first == nil {
			return
		}
		if second != nil {
			must(t, m.run("n1"))
		}
		m.ended(where, was)
	}
}

// A manager that is taken over can give each member a second CA before it is removed. The guide
// says how to continue.
func TestCARotationWithPlantedCAs(t *testing.T) {
	for _, planted := range [][]string{{"r1"}, {"n2", "n1"}} {
		m := newMembers(t)
		was := m.ca()
		for _, name := range planted {
			s, err := m.dirs["n1"].Succession("c1")
			must(t, err)
			if name == "r1" {
				s.Key = nil
			}
			must(t, m.dirs[name].Trust(slices.Concat(s.Old, s.New), s.Key))
		}
		if err := m.run("n1"); err == nil || !strings.Contains(err.Error(), "If a member trusts another CA") {
			t.Errorf("planted on %v: %v", planted, err)
		}
		cas, err := m.dirs["n1"].CA()
		must(t, err)
		must(t, os.WriteFile(m.dirs[planted[0]].CAFile(), cas, 0o644))
		must(t, m.run("n1"))
		m.ended(fmt.Sprint("planted on ", planted), was)
	}
}

func TestCARotationRefuses(t *testing.T) {
	m := newMembers(t)
	was := m.ca()
	refused := func(from string, words ...string) {
		t.Helper()
		err := m.run(from)
		for _, w := range words {
			if err == nil || !strings.Contains(err.Error(), w) {
				t.Errorf("from %s: %v; want %q", from, err, w)
			}
		}
	}
	refused("r1", "r1 is a runner", "run the command on a manager")
	m.away = "r1"
	refused("n1", "r1 does not answer", "nodes remove r1")
	m.away = ""
	if has, err := m.dirs["n1"].Info(); err != nil || !slices.Equal(has.CAs, []certs.Info{was}) {
		t.Errorf("a refused rotation changed the CAs: %+v, %v", has, err)
	}
	m.failAt, m.done, m.calls = 4, true, 0 // only n1 trusts both
	refused("n1", errBroken.Error(), "repeat the command on n1")
	m.failAt = 0
	refused("n2", "another manager began a rotation", "repeat the command on n1")
	must(t, m.run("n1"))
	m.ended("repeated", was)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
