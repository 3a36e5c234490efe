package statefile

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// Root reads files that every daemon can replace. A link could make it open a device.
func TestReadFollowsNoLink(t *testing.T) {
	target, link := filepath.Join(t.TempDir(), "target"), filepath.Join(t.TempDir(), "membership.json")
	if err := errors.Join(Write(target, "secret"), os.Symlink(target, link)); err != nil {
		t.Fatal(err)
	}
	if got, err := Read[string](link); !errors.Is(err, syscall.ELOOP) {
		t.Errorf("got %q, %v", got, err)
	}
}
