package filesync

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// The application's user can rename a file that it cannot read onto a temporary file. If that file
// passed for the new one, it would get the next mode and owner from the active node.
func TestAFileThatReplacesATemporaryFileIsNotChanged(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	when := time.Now().Add(-time.Hour)
	for file, text := range map[string]string{a.path("x.ignored"): "public", b.path("key.ignored"): "secret"} {
		must(t, errors.Join(os.WriteFile(file, []byte(text), 0o600), os.Chtimes(file, when, when)))
	}
	key, err := os.Open(b.path("key.ignored"))
	must(t, err)
	defer key.Close()

	func() {
		session, _ := b.engine.folders[0].state()
		session.writing.Lock() // the temporary file waits for its name
		defer session.writing.Unlock()
		must(t, os.Rename(a.path("x.ignored"), a.path("x")))
		eventually(t, "the key replaces b's temporary file", func() bool {
			temps, _ := filepath.Glob(b.path(tempMark + "*"))
			return len(temps) == 1 && os.Rename(key.Name(), temps[0]) == nil
		})
	}()
	a.sendTo(b)
	must(t, os.Chmod(a.path("x"), 0o644))
	a.sendTo(b)

	info, err := key.Stat()
	must(t, err)
	if info.Mode() != 0o600 || b.read("x") != "public" {
		t.Errorf("the key has the mode %v, and x on b holds %q", info.Mode(), b.read("x"))
	}
}

// Only its directory protects the key. A temporary file already has the data and the final mode.
func TestADirectoryIsClosedBeforeItsFilesArrive(t *testing.T) {
	_, a, b := pair(t)
	a.write("dir/x", "public")
	must(t, os.Chmod(a.path("dir"), 0o755))
	a.sendTo(b)
	b.stop()
	must(t, os.Chmod(a.path("dir"), 0o700))
	a.write("dir/key", "secret")
	must(t, a.engine.folders[0].catchUp(t.Context(), false))

	events, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	must(t, err)
	defer unix.Close(events)
	_, err = unix.InotifyAddWatch(events, b.path("dir"), unix.IN_ATTRIB|unix.IN_CREATE)
	must(t, err)
	b.run()
	a.sendTo(b)
	text := make([]byte, 4096)
	_, err = unix.Read(events, text)
	must(t, err)
	var first unix.InotifyEvent
	_, err = binary.Decode(text, binary.NativeEndian, &first)
	must(t, err)
	if first.Mask&unix.IN_CREATE != 0 {
		t.Error("the key was written while its directory was still open")
	}
}

// A standby was off during a chmod -R. Each batch costs several flushes, and raises the marker.
func TestChangedDirectoriesShareABatch(t *testing.T) {
	const dirs = 20
	_, a, b := pair(t)
	for i := range dirs {
		a.write(fmt.Sprint(i, "/old"), "old")
	}
	a.sendTo(b)
	b.stop()
	for i := range dirs {
		must(t, os.Chmod(a.path(fmt.Sprint(i)), 0o710))
		a.write(fmt.Sprint(i, "/new"), "new")
	}
	a.sendTo()
	before, err := b.engine.folders[0].readMarker()
	must(t, err)
	b.run()
	a.sendTo(b)
	after, err := b.engine.folders[0].readMarker()
	must(t, err)
	if batches := after.Number - before.Number; batches > dirs/2 {
		t.Errorf("%d directories took %d batches", dirs, batches)
	}
}
