package filesync

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// On tmpfs, only the first store to a page changes the file's times. On a disk, so does the first
// one after each flush.
func TestAWriteThatLeavesTheStampAloneArrives(t *testing.T) {
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	dir, err := os.MkdirTemp("/dev/shm", "filesync")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	a.opts.Folders[0].Path, err = filepath.EvalSymlinks(dir)
	must(t, err)
	st.activate("a", 1)
	a.run()
	b.run()
	for name, size := range map[string]int{"small": 1, "large": largeFile} {
		a.write(name, strings.Repeat("-", size))
		file, err := os.OpenFile(a.path(name), os.O_RDWR, 0)
		must(t, err)
		page, err := unix.Mmap(int(file.Fd()), 0, 1, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		must(t, err)
		page[0] = 'A'
		a.sendTo(b)
		page[0] = 'B'
		must(t, errors.Join(unix.Munmap(page), file.Close()))
		a.sendTo(b)
		if got := b.read(name)[:1]; got != "B" {
			t.Errorf("b has %s in the %s file", got, name)
		}
	}
}
