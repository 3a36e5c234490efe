package filesync

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// An authority signs the certificates of a test's nodes.
type authority struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	pool *x509.CertPool
}

// TestMain keeps these tests on a real file system, also when others run in memory.
func TestMain(m *testing.M) {
	os.Setenv("TMPDIR", "/var/tmp")
	m.Run()
}

func newAuthority(t testing.TB) *authority {
	t.Helper()
	key := newKey(t)
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test CA"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	must(t, err)
	cert, err := x509.ParseCertificate(der)
	must(t, err)
	a := &authority{cert: cert, key: key, pool: x509.NewCertPool()}
	a.pool.AddCert(cert)
	return a
}

func (a *authority) roots() (*x509.CertPool, error) { return a.pool, nil }

func newKey(t testing.TB) *ecdsa.PrivateKey {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	return key
}

// issue makes a node's certificate; with until in the past it has expired.
func (a *authority) issue(t testing.TB, name string, until time.Time, units ...string) (tls.Certificate, string) {
	t.Helper()
	key := newKey(t)
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()), Subject: pkix.Name{CommonName: name, OrganizationalUnit: units},
		NotBefore: time.Now().Add(-2 * time.Hour), NotAfter: until,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, a.cert, key.Public(), a.key)
	must(t, err)
	leaf, err := x509.ParseCertificate(der)
	must(t, err)
	return tls.Certificate{Certificate: [][]byte{der, a.cert.Raw}, PrivateKey: key}, cluster.KeyID(leaf.RawSubjectPublicKeyInfo)
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// A store is a fake of Consul: one view that all nodes watch.
type store struct {
	mu      sync.Mutex
	view    cluster.View
	failing bool
	moved   chan struct{}           // closed and replaced at every change
	terms   map[string]cluster.Term // what handler-runner of each node would have recorded
	events  []string
}

func newStore() *store {
	rare := cluster.Options{"file_rescan_interval": "5m"} // so that no full scan hides a missed change
	return &store{
		view:  cluster.View{Info: &cluster.Info{ID: "test", Options: rare}, Nodes: map[string]cluster.Node{}},
		moved: make(chan struct{}), terms: map[string]cluster.Term{},
	}
}

func (s *store) change(f func(*cluster.View)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	next := s.view
	next.Index++
	next.Nodes = map[string]cluster.Node{}
	for k, v := range s.view.Nodes {
		next.Nodes[k] = v
	}
	f(&next)
	s.view = next
	close(s.moved)
	s.moved = make(chan struct{})
}

func (s *store) fail(on bool) {
	s.mu.Lock()
	s.failing = on
	s.mu.Unlock()
	s.change(func(*cluster.View) {})
}

func (s *store) Watch(ctx context.Context, changed func(cluster.View), failed func(error)) error {
	for {
		s.mu.Lock()
		v, moved, failing := s.view, s.moved, s.failing
		s.mu.Unlock()
		if failing {
			failed(errors.New("no leader"))
		} else {
			changed(v)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-moved:
		}
	}
}

func (s *store) term(name string) cluster.Term {
	s.mu.Lock()
	defer s.mu.Unlock()
	return cluster.Term{ID: s.terms[name].ID, Epoch: s.terms[name].Epoch, Serving: s.view.Leader.Node == name}
}

func (s *store) record(_ cluster.Epoch, message string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.events = append(s.events, message)
}

// recorded waits for an event that contains the text.
func (s *store) recorded(t testing.TB, text string) {
	t.Helper()
	eventually(t, "an event with "+text, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return slices.ContainsFunc(s.events, func(e string) bool { return strings.Contains(e, text) })
	})
}

// activate makes a node hold the leader lock for an epoch.
func (s *store) activate(name string, epoch cluster.Epoch) {
	s.change(func(v *cluster.View) {
		s.terms[name] = cluster.Term{ID: fmt.Sprint(epoch), Epoch: epoch}
		v.Elected = cluster.Assignment{Node: name, Epoch: epoch}
		v.Leader = cluster.Leader{Node: name, Epoch: epoch, Held: true}
	})
}

// A testNode is one node of a test.
type testNode struct {
	t      testing.TB
	name   string
	opts   Options
	store  *store
	engine *Engine
	stop   func()
}

// subnets gives each test addresses of its own.
var subnets atomic.Int32

// newTestNodes creates nodes with empty folders on free ports, and registers them in the store.
// None runs yet. A node with the name "runner" is a runner.
func newTestNodes(t *testing.T, names ...string) (*store, []*testNode) {
	t.Helper()
	t.Parallel()
	subnet := subnets.Add(1)
	ca, st := newAuthority(t), newStore()
	base, err := os.MkdirTemp("", "filesync")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(base) })
	var nodes []*testNode
	for i, name := range names {
		kind, units := cluster.Manager, []string(nil)
		if name == "runner" {
			kind, units = cluster.Runner, []string{string(cluster.Runner)}
		}
		cert, id := ca.issue(t, name, time.Now().Add(time.Hour), units...)
		ip := fmt.Sprintf("127.10.%d.%d", subnet%250, i+1)
		const port = 22100
		s := &testNode{t: t, name: name, store: st, opts: Options{
			Name: name, Listen: fmt.Sprintf("%s:%d", ip, port), CAs: ca.roots,
			Certificate: func() (tls.Certificate, error) { return cert, nil },
			StateDir:    filepath.Join(base, name, "state"),
			BootFile:    filepath.Join(base, name, "boot-id"),
			Folders:     []Folder{{ID: "data", Name: "/data", Path: filepath.Join(base, name, "data"), Ignore: []string{"*.ignored"}}},
			LateWrites:  time.Millisecond, HandOverWait: -1, Ownership: os.Geteuid() == 0,
			Term: func() cluster.Term { return st.term(name) }, Record: st.record,
			Logger: testLog(name),
		}}
		st.change(func(v *cluster.View) {
			v.Nodes[name] = cluster.Node{Name: name, Kind: kind, Address: ip, Key: id, Ports: cluster.Ports{FileSync: port}}
		})
		nodes = append(nodes, s)
	}
	return st, nodes
}

// running starts nodes, and makes the first one active.
func running(t *testing.T, names ...string) (*store, []*testNode) {
	st, s := newTestNodes(t, names...)
	st.activate(names[0], 1)
	for _, x := range s {
		x.run()
	}
	inSync(t, 1, s...)
	for i, x := range s {
		x.sendTo(slices.Delete(slices.Clone(s), i, i+1)...)
	}
	return st, s
}

func pair(t *testing.T) (*store, *testNode, *testNode) {
	st, s := running(t, "a", "b")
	return st, s[0], s[1]
}

func trio(t *testing.T) (*store, *testNode, *testNode, *testNode) {
	st, s := running(t, "a", "b", "c")
	return st, s[0], s[1], s[2]
}

// testLog shows what the nodes log when FILESYNC_TEST_LOG is set.
func testLog(name string) *slog.Logger {
	if os.Getenv("FILESYNC_TEST_LOG") == "" {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug})).With("node", name)
}

// run opens the engine and follows the store until the node is stopped.
func (s *testNode) run() {
	s.t.Helper()
	e, err := Open(s.opts)
	must(s.t, err)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- e.Follow(ctx, s.store.Watch, s.reportFile()) }()
	s.engine = e
	s.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-ended; err != nil {
			s.t.Errorf("%s: follow: %v", s.name, err)
		}
		e.Close()
		// A program that another test is just starting holds a copy of the listener until its exec.
		eventually(s.t, "the port is closed", func() bool {
			c, err := net.DialTimeout("tcp", e.opts.Listen, time.Second)
			return err != nil || c.Close() != nil
		})
	})
	s.t.Cleanup(s.stop)
}

// boot makes the next run the first after a boot. The clock does not show that boot.
func (s *testNode) boot() { must(s.t, os.RemoveAll(s.opts.BootFile)) }

func (s *testNode) reportFile() string { return filepath.Join(s.opts.StateDir, "files.json") }

func (s *testNode) report() cluster.FilesReport { return s.engine.Report() }

func (s *testNode) path(name string) string { return filepath.Join(s.opts.Folders[0].Path, name) }

// write replaces a file at one stroke, so that no half of it is synchronised.
func (s *testNode) write(name, text string) {
	s.t.Helper()
	beside := s.path(name) + ".ignored"
	must(s.t, os.MkdirAll(filepath.Dir(beside), 0o755))
	must(s.t, os.WriteFile(beside, []byte(text), 0o644))
	must(s.t, os.Rename(beside, s.path(name)))
}

// read returns a file's content, or "-" where there is none.
func (s *testNode) read(name string) string {
	text, err := os.ReadFile(s.path(name))
	if err != nil {
		return "-"
	}
	return string(text)
}

// kept returns the contents of the kept versions of a name, oldest first. An empty origin is any.
func (s *testNode) kept(origin, name string) (texts []string) {
	store := s.engine.folders[0].versions
	list, err := store.List(func(n string) bool { return n == name })
	must(s.t, err)
	for _, v := range list {
		if origin == "" || v.Origin == origin {
			texts = append(texts, describe(filepath.Join(store.Dir, v.ID)))
		}
	}
	return texts
}

func describe(file string) string {
	if target, err := os.Readlink(file); err == nil {
		return "-> " + target
	}
	text, err := os.ReadFile(file)
	if errors.Is(err, syscall.EISDIR) {
		return "(directory)"
	}
	return string(text)
}

// contents describes everything in the folder that is synced.
func (s *testNode) contents() map[string]string {
	all := map[string]string{}
	_ = filepath.WalkDir(s.path("."), func(file string, _ fs.DirEntry, _ error) error {
		if name, below := strings.CutPrefix(file, s.path(".")+"/"); below && !strings.HasPrefix(name, ".stfolder") {
			all[name] = describe(file)
		}
		return nil
	})
	return all
}

// writeMany writes files with different contents into a directory.
func (s *testNode) writeMany(dir string, n int) {
	for i := range n {
		name := fmt.Sprintf("%s/%d/%d", dir, i/100, i)
		s.write(name, name)
	}
}

// wait calls Wait for all the peers. Without peers it returns when the node has scanned.
func (s *testNode) wait(timeout time.Duration, peers ...*testNode) error {
	ctx, cancel := context.WithTimeout(s.t.Context(), timeout)
	defer cancel()
	w := cluster.FilesWait{Count: len(peers), Full: true}
	for _, p := range peers {
		w.Nodes = append(w.Nodes, p.name)
	}
	return s.engine.Wait(ctx, w)
}

func (s *testNode) sendTo(peers ...*testNode) {
	s.t.Helper()
	must(s.t, s.wait(5*time.Minute, peers...))
}

// fails waits until the node reports a problem with the text.
func (s *testNode) fails(text string) {
	s.t.Helper()
	eventually(s.t, s.name+" reports "+text, func() bool {
		r := s.report()
		return r.Complete == cluster.No && strings.Contains(r.Problem, text)
	})
}

func (s *testNode) hasWarning(text string) bool {
	return strings.Contains(fmt.Sprint(s.report().Warnings), text)
}

// warns waits until the node reports a warning with the text.
func (s *testNode) warns(text string) {
	s.t.Helper()
	eventually(s.t, s.name+" warns "+text, func() bool { return s.hasWarning(text) })
}

// stopsWarning waits until the node reports no warning.
func (s *testNode) stopsWarning() {
	s.t.Helper()
	eventually(s.t, s.name+" has no warning", func() bool { return len(s.report().Warnings) == 0 })
}

// allHave waits until the folders of the nodes have exactly these contents.
func allHave(t testing.TB, want map[string]string, nodes ...*testNode) {
	t.Helper()
	for _, s := range nodes {
		eventually(t, fmt.Sprintf("%s has the %d entries", s.name, len(want)), func() bool { return maps.Equal(s.contents(), want) })
	}
}

// eventually waits for a condition, up to a generous limit.
func eventually(t testing.TB, what string, cond func() bool) {
	t.Helper()
	for end := time.Now().Add(60 * time.Second); !cond(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// inSync waits until the nodes report to have everything, as of the epoch.
func inSync(t testing.TB, epoch cluster.Epoch, nodes ...*testNode) {
	t.Helper()
	for _, s := range nodes {
		eventually(t, fmt.Sprintf("%s complete in epoch %d", s.name, epoch), func() bool {
			r := s.report()
			return r.Epoch == epoch && r.Complete == cluster.Yes
		})
	}
}

// has waits until a file reads as given at all nodes.
func has(t testing.TB, name, text string, nodes ...*testNode) {
	t.Helper()
	for _, s := range nodes {
		eventually(t, fmt.Sprintf("%s has %s = %q", s.name, name, text), func() bool { return s.read(name) == text })
	}
}
