package membership

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl"
)

// The user understudy can replace its folders with links.
func TestTeardownKeepsEmptyFoldersBehindLinks(t *testing.T) {
	for _, link := range []string{"divergence", "divergence/export", "file-sync", "file-sync/versions"} {
		h, other := lostHost(t), t.TempDir()
		link = filepath.Join(h.Layout.State, link)
		foreign := filepath.Join(other, "versions/empty")
		must(t, os.MkdirAll(foreign, 0o755))
		must(t, os.MkdirAll(filepath.Dir(link), 0o755))
		must(t, os.Symlink(other, link))
		must(t, sweep(h))
		if _, err := os.Stat(foreign); err != nil {
			t.Errorf("with the link %s: %v", link, err)
		}
	}
}

func TestTeardownDeletesNoIndexBehindALink(t *testing.T) {
	for _, isLink := range []bool{false, true} {
		h := lostHost(t)
		dir := h.Layout.FileSync()
		if isLink {
			must(t, os.MkdirAll(h.Layout.State, 0o755))
			dir = t.TempDir()
			must(t, os.Symlink(dir, h.Layout.FileSync()))
		}
		files := []string{filepath.Join(dir, "index/data"), filepath.Join(dir, "folders/data")}
		for _, file := range files {
			touch(t, file)
		}
		must(t, sweep(h))
		for _, file := range files {
			if _, err := os.Stat(file); (err == nil) != isLink {
				t.Errorf("%s, behind a link: %t: got %v", file, isLink, err)
			}
		}
	}
}

// PostgreSQL does not start on a copy of the data directory that lacks its empty folders.
func TestTeardownKeepsTheEmptyFoldersOfACopy(t *testing.T) {
	h := lostHost(t)
	l := h.Layout
	copies := []string{filepath.Join(l.Divergence(), "export/data"), filepath.Join(l.ConfigVersions(), "etc/app/time/app")}
	for _, dir := range copies {
		touch(t, filepath.Join(dir, "file"))
		must(t, os.Mkdir(filepath.Join(dir, "empty"), 0o700))
	}
	must(t, sweep(h))
	for _, dir := range copies {
		if _, err := os.Stat(filepath.Join(dir, "empty")); err != nil {
			t.Error(err)
		}
	}
}

func TestTeardownDeletesItsEmptyFolders(t *testing.T) {
	h := lostHost(t)
	l := h.Layout
	export := filepath.Join(l.Divergence(), "full/changes")
	touch(t, export)
	for _, dir := range []string{l.Divergence(), filepath.Join(l.FileSync(), "versions"), l.ConfigVersions()} {
		must(t, os.MkdirAll(filepath.Join(dir, "a/b"), 0o755))
	}
	touch(t, l.BootID())
	must(t, sweep(h))
	for _, dir := range []string{filepath.Join(l.Divergence(), "a"), l.FileSync(), l.ConfigVersions(), l.BootID()} {
		if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s is left: %v", dir, err)
		}
	}
	_, err := os.Stat(export)
	must(t, err)
}

// Debian starts every database whose start.conf says auto, even if its unit is disabled.
func TestRemovedDatabaseDoesNotStartAtBoot(t *testing.T) {
	tearDown := func(ctx context.Context, h *node.Host) error {
		_, err := Teardown(ctx, h, true, func(string, bool, error) {})
		return err
	}
	for name, c := range map[string]struct {
		do            func(context.Context, *node.Host) error
		removed       bool
		before, after string
	}{
		"teardown":    {tearDown, true, "#   auto: start\n\n auto # ours\n", "#   auto: start\n\n manual # ours\n"},
		"join":        {forget, true, "auto", "manual"},
		"disabled":    {tearDown, true, "disabled\n", "disabled\n"},
		"last member": {tearDown, false, "auto\n", "auto\n"},
	} {
		h := lostHost(t)
		recordUnits(t, h)
		h.Record = node.Record{Removed: c.removed, Node: cluster.Node{Name: "alpha", Address: "127.0.0.1", Kind: cluster.Manager}}
		file := filepath.Join(filepath.Dir(h.Config.Postgres.ConfigFile), "start.conf")
		touch(t, file, h.Layout.Membership())
		must(t, os.WriteFile(file, []byte(c.before), 0o644))
		must(t, c.do(t.Context(), h))
		if got, err := os.ReadFile(file); string(got) != c.after {
			t.Errorf("%s: start.conf is %q, want %q: %v", name, got, c.after, err)
		}
	}
}

// managerHost returns the host of the manager beta, with understudy's settings in PostgreSQL.
func managerHost(t *testing.T, removed bool) (h *node.Host, asked func() []string) {
	h = lostHost(t)
	asked = recordUnits(t, h)
	h.Record = node.Record{Member: true, Removed: removed, Node: cluster.Node{Name: "beta", Address: "127.0.0.1", Kind: cluster.Manager}}
	touch(t, h.Layout.Membership(), pgrepl.StaticFile(h.Config.Postgres.ConfigFile))
	return h, asked
}

// A removed node exports nothing, and only its state file says that it served a minority.
func TestRemovedMinorityIsNotForgotten(t *testing.T) {
	for state, refused := range map[string]bool{
		`{"state": "leaving"}`:                                    false,
		`{"minority": {"active": "gamma"}}`:                       false,
		`{"minority": {"active": "beta"}}`:                        true,
		`{"minority": {"active": "beta"}, "minority_lost": true}`: true,
		`{"minor`: true,
	} {
		h, _ := managerHost(t, true)
		must(t, os.WriteFile(h.Layout.Handler(), []byte(state), 0o600))
		_, err := Teardown(t.Context(), h, false, noProgress)
		if (err != nil) != refused || refused && !strings.Contains(err.Error(), "minority") {
			t.Errorf("%s: teardown: got %v, want refused to be %t", state, err, refused)
		}
		if err == nil {
			continue
		}
		if err := begin(t.Context(), h, "join", Request{Address: "10.0.0.1"}); err == nil || !strings.Contains(err.Error(), "minority") {
			t.Errorf("%s: join: got %v, want a refusal", state, err)
		}
		left, err := Teardown(t.Context(), h, true, noProgress)
		if err != nil || !strings.Contains(fmt.Sprint(left), "minority") {
			t.Errorf("%s: with force: got %v, %v; want a warning", state, left, err)
		}
	}
}

// A removed server without a Consul leader cannot leave, so its record does not show the removal.
// The other server may need its vote, so only force tears it down.
func TestTeardownOfRemovedServerWithoutLeader(t *testing.T) {
	h, asked := managerHost(t, false)
	must(t, statefile.Write(h.Layout.LastView(), cluster.View{Removed: map[string]cluster.Tombstone{"beta": {}}}))
	if _, err := Teardown(t.Context(), h, false, noProgress); err == nil {
		t.Fatal("torn down without force")
	}
	_, err := Teardown(t.Context(), h, true, noProgress)
	must(t, err)
	unit := h.Config.Postgres.Unit
	if got := asked(); !slices.Contains(got, "disable "+unit) || slices.Contains(got, "start "+unit) {
		t.Errorf("got %q, want %s disabled and not started", got, unit)
	}
}

// After a new gossip key, only the API of the other members tells a host of its removal.
func TestForcedTeardownAsksTheMembers(t *testing.T) {
	m := newMembers(t)
	for _, isRemoved := range []bool{true, false} {
		backend := api.Backend{Node: reportingNode{}}
		if isRemoved {
			backend.View = func() cluster.View { return cluster.View{Removed: map[string]cluster.Tombstone{"n1": {}}} }
		}
		peer, _ := m.serve(backend)
		h, asked := managerHost(t, false)
		h.Record.Node = m.nodes["n1"]
		h.Certs = m.dirs["n1"]
		must(t, statefile.Write(h.Layout.LastView(), cluster.View{Nodes: map[string]cluster.Node{"n1": h.Record.Node, "n2": peer}}))
		_, err := Teardown(t.Context(), h, true, noProgress)
		must(t, err)
		if started := slices.Contains(asked(), "start "+h.Config.Postgres.Unit); started == isRemoved {
			t.Errorf("removed is %t, and PostgreSQL's start is %t", isRemoved, started)
		}
		// handler-runner does not know of the removal, and would start the application again.
		if got := asked(); isRemoved && slices.Index(got, "stop app.service") < slices.Index(got, "stop "+handlerUnit) {
			t.Errorf("got %q, want the application stopped after handler-runner", got)
		}
	}
}

// The voter that knew of the removal may be silent when the operator repeats the command.
func TestInterruptedTeardownRemembersTheRemoval(t *testing.T) {
	m := newMembers(t)
	removed := cluster.View{Removed: map[string]cluster.Tombstone{"n1": {}}}
	peer, server := m.serve(api.Backend{View: func() cluster.View { return removed }})
	h, _ := managerHost(t, false)
	h.Record.Node, h.Certs = m.nodes["n1"], m.dirs["n1"]
	must(t, h.Record.Save(h.Layout.Membership()))
	must(t, statefile.Write(h.Layout.LastView(), cluster.View{Nodes: map[string]cluster.Node{"n1": h.Record.Node, "n2": peer}}))
	recordUnits(t, h, "stop app.service")
	if _, err := Teardown(t.Context(), h, true, noProgress); err == nil {
		t.Fatal("torn down, although the application has not stopped")
	}

	server.Close()
	var err error
	h.Record, err = statefile.Read[node.Record](h.Layout.Membership())
	must(t, err)
	asked := recordUnits(t, h)
	_, err = Teardown(t.Context(), h, true, noProgress)
	must(t, err)
	if got := asked(); !slices.Contains(got, "stop app.service") || slices.Contains(got, "start "+h.Config.Postgres.Unit) {
		t.Errorf("got %q, want the application stopped and PostgreSQL not started", got)
	}
}

// join would erase the record, and with it that the application still runs.
func TestJoinWaitsForAnInterruptedTeardown(t *testing.T) {
	h, _ := managerHost(t, false)
	must(t, statefile.Write(h.Layout.LastView(), cluster.View{Removed: map[string]cluster.Tombstone{"beta": {}}}))
	recordUnits(t, h, "stop app.service")
	if _, err := Teardown(t.Context(), h, true, noProgress); err == nil {
		t.Fatal("torn down, although the application has not stopped")
	}
	if err := begin(t.Context(), h, "join", Request{Address: "10.0.0.1"}); err == nil || !strings.Contains(err.Error(), "teardown") {
		t.Errorf("got %v, want a refusal that names teardown", err)
	}
}

// A repeated teardown finds a removed node's record, and so loads all of understudy.yaml.
func TestRepeatedTeardownOfAWitnessStopsNoApplication(t *testing.T) {
	h, _ := managerHost(t, false)
	whole := h.Config
	h.Record.Node.Kind, h.Config = cluster.Witness, whole.ForWitness()
	must(t, statefile.Write(h.Layout.LastView(), cluster.View{Removed: map[string]cluster.Tombstone{"beta": {}}}))
	recordUnits(t, h, "stop "+consulUnit)
	if _, err := Teardown(t.Context(), h, true, noProgress); err == nil {
		t.Fatal("torn down, although Consul has not stopped")
	}
	h.Config = whole
	asked := recordUnits(t, h)
	_, err := Teardown(t.Context(), h, true, noProgress)
	must(t, err)
	if got := asked(); slices.Contains(got, "stop app.service") {
		t.Errorf("got %q, but a witness does not manage that unit", got)
	}
}

// A runner is never the last member. Its application would run on with folders that nothing syncs.
func TestForcedTeardownStopsTheApplicationOfARunner(t *testing.T) {
	for kind, want := range map[cluster.Kind]bool{cluster.Runner: true, cluster.Manager: false, cluster.Witness: false} {
		h, asked := managerHost(t, false)
		h.Record.Node.Kind = kind
		_, err := Teardown(t.Context(), h, true, noProgress)
		must(t, err)
		if stopped := slices.Contains(asked(), "stop app.service"); stopped != want {
			t.Errorf("%s: the application's stop is %t, want %t", kind, stopped, want)
		}
	}
}

// 'nodes remove' refuses the only manager, and advises a teardown.
func TestTeardownAdvisesNoRemovalOfTheOnlyManager(t *testing.T) {
	view := cluster.View{Nodes: map[string]cluster.Node{"a": {Name: "a", Kind: cluster.Manager}, "r": {Name: "r", Kind: cluster.Runner}}}
	for self, want := range map[string]bool{"a": false, "r": true} {
		if err := checkIsLast(view, self); !errors.Is(err, ErrNotLast) || strings.Contains(err.Error(), "nodes remove "+self) != want {
			t.Errorf("on %s: got %v", self, err)
		}
	}
}

// A host without its key cannot learn of its removal, and cannot join again before a teardown.
func TestTeardownWithoutKeyNamesForce(t *testing.T) {
	h, _ := managerHost(t, false)
	if _, err := Teardown(t.Context(), h, false, noProgress); err == nil || !strings.Contains(err.Error(), "add --force") {
		t.Errorf("got %v, want a refusal that names --force", err)
	}
}

func noProgress(string, bool, error) {}

// Without check-runner, the checks expire within seconds. A handler-runner that still ran would
// lose the lock, and consul-watcher would kill PostgreSQL.
func TestTeardownDoesNotFence(t *testing.T) {
	h := lostHost(t)
	asked := recordUnits(t, h)
	must(t, stopDaemons(t.Context(), h))
	want := []string{"stop " + watcherUnit, "stop " + handlerUnit, "stop understudy-check-runner.service"}
	got := slices.DeleteFunc(asked(), func(request string) bool { return !slices.Contains(want, request) })
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
