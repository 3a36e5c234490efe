package filesync

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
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
