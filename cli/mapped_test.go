package cli

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

func TestOnlyASyncedFileThatIsMappedForWritingGetsAWarning(t *testing.T) {
	dir := t.TempDir()
	h := &node.Host{}
	h.Config.Files = []config.Folder{{Path: dir, Ignore: []string{"*.index"}}}
	mapFile := func(path string, access, flags int) string {
		t.Helper()
		f, err := os.Create(path)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		data, err := syscall.Mmap(int(f.Fd()), 0, 1, access, flags)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = syscall.Munmap(data) })
		return path
	}
	const write = syscall.PROT_READ | syscall.PROT_WRITE
	mapFile(filepath.Join(dir, "only read"), syscall.PROT_READ, syscall.MAP_SHARED)
	mapFile(filepath.Join(dir, "private"), write, syscall.MAP_PRIVATE)
	mapFile(filepath.Join(dir, "ignored.index"), write, syscall.MAP_SHARED)
	mapFile(dir+"-beside", write, syscall.MAP_SHARED)
	if err := os.Remove(mapFile(filepath.Join(dir, "temporary"), write, syscall.MAP_SHARED)); err != nil {
		t.Fatal(err)
	}
	if got := mappedWarning(h); got != "" {
		t.Errorf("got %q, want no warning", got)
	}
	path := mapFile(filepath.Join(dir, "article numbers"), write, syscall.MAP_SHARED)
	mapFile(path, write, syscall.MAP_SHARED)
	if got := mappedWarning(h); !strings.Contains(got, "1 synced file ") || !strings.Contains(got, path) {
		t.Errorf("got %q, want a warning of one file, %s", got, path)
	}
}
