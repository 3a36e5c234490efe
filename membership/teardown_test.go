package membership

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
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
