package membership

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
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

func TestTeardownDeletesItsEmptyFolders(t *testing.T) {
	h := lostHost(t)
	l := h.Layout
	export := filepath.Join(l.Divergence(), "full/changes")
	touch(t, export)
	for _, dir := range []string{l.Divergence(), filepath.Join(l.FileSync(), "versions"), l.ConfigVersions()} {
		must(t, os.MkdirAll(filepath.Join(dir, "a/b"), 0o755))
	}
	must(t, sweep(h))
	for _, dir := range []string{filepath.Join(l.Divergence(), "a"), l.FileSync(), l.ConfigVersions()} {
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
