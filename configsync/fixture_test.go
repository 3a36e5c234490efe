package configsync

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
)

const app = "/etc/app"

// host is a Syncer and its Store, on real files.
type host struct {
	*Syncer
	t      *testing.T
	layout config.Layout
	store  *Store
	role   Role
	peers  map[string]*host

	maintenance *cluster.Maintenance

	events   []string
	restarts int
	broken   error // what a restart returns
}

// newHosts returns hosts that list the folder /etc/app. The first one is active and has a revision.
func newHosts(t *testing.T, names ...string) (hosts []*host) {
	peers := map[string]*host{}
	for _, name := range names {
		h := &host{t: t, layout: config.Paths(t.TempDir()), peers: peers}
		must(t, os.Mkdir(h.path("/etc"), 0o755))
		h.Syncer = &Syncer{Node: name, Paths: []config.EtcPath{{Path: app, Restart: []string{"app.service"}}}}
		h.restart(0)
		peers[name], hosts = h, append(hosts, h)
	}
	hosts[0].write("secret", "one", 0o640)
	hosts[0].lead(1)
	return hosts
}

// restart replaces the daemons with new ones, which know only what is on disk.
func (h *host) restart(settle time.Duration) {
	var err error
	h.store, err = Open(h.layout, h.Node, h.Paths, settle)
	must(h.t, err)
	must(h.t, h.store.ForgetUnlisted())
	h.restartSyncer()
}

func (h *host) restartSyncer() {
	h.Syncer = &Syncer{
		Node: h.Node, Paths: h.Paths, Store: h.store, Units: h,
		Role:  func() Role { r := h.role; r.Maintenance = h.maintenance; return r },
		Event: func(message string) { h.events = append(h.events, message) },
		Fetch: func(ctx context.Context, from cluster.Node, have Revisions) ([]cluster.ConfigSnapshot, error) {
			return h.peers[from.Name].store.Newer(ctx, have)
		},
	}
}

func (h *host) TryRestart(context.Context, string) error { h.restarts++; return h.broken }
func (h *host) TryReload(context.Context, string) error  { return errors.New("not asked for") }

// lead does a round as the active node, which reaches the given managers.
func (h *host) lead(epoch cluster.Epoch, reaches ...*host) {
	h.role = Role{Active: true, Epoch: epoch}
	for _, other := range reaches {
		h.role.Sources = append(h.role.Sources, cluster.Node{Name: other.Node})
	}
	must(h.t, h.Round(h.t.Context()))
}

// follow does a round as a standby.
func (h *host) follow(active *host) {
	h.role = Role{Sources: []cluster.Node{{Name: active.Node}}}
	must(h.t, h.Round(h.t.Context()))
}

// path returns the place of a name in /etc/app, or of an absolute path.
func (h *host) path(name string) string {
	if !filepath.IsAbs(name) {
		name = filepath.Join(app, name)
	}
	return filepath.Join(h.layout.Root, name)
}

func (h *host) write(name, text string, mode os.FileMode) {
	must(h.t, os.MkdirAll(filepath.Dir(h.path(name)), 0o755))
	must(h.t, os.WriteFile(h.path(name), []byte(text), mode))
	must(h.t, os.Chmod(h.path(name), mode))
}

// has checks a file's content. An empty text means that the file must not exist.
func (h *host) has(name, want string) {
	h.t.Helper()
	if got, err := os.ReadFile(h.path(name)); string(got) != want || want == "" && !os.IsNotExist(err) {
		h.t.Errorf("%s on %s: %q, %v; want %q", name, h.Node, got, err, want)
	}
}

// problemIs checks that the problem has the words. Empty words mean no problem.
func (h *host) problemIs(words string) {
	h.t.Helper()
	if got := h.Status()[0].Problem; !strings.Contains(got, words) || words == "" && got != "" {
		h.t.Errorf("the problem of %s is %q, want %q", h.Node, got, words)
	}
}

// reported checks the last event, and returns the previous version that it names.
func (h *host) reported(words string) (kept string) {
	h.t.Helper()
	last := h.events[len(h.events)-1]
	if !strings.Contains(last, words) {
		h.t.Errorf("the last event of %s is %q, want %q", h.Node, last, words)
	}
	_, kept, _ = strings.Cut(last, "the previous version is "+h.layout.Root)
	return kept
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
