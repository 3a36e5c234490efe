package monitor

import (
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

// An application's disk is often mounted on a home that only its own user may enter.
func TestNearestReachable(t *testing.T) {
	home, err := os.MkdirTemp("", "home")
	if err != nil {
		t.Fatal(err)
	}
	defer os.Remove(home)
	if err := os.Chmod(home, 0); err != nil {
		t.Fatal(err)
	}
	runtime.LockOSThread() // the thread ends with this test
	if os.Geteuid() == 0 {
		const nobody = 65534
		_ = unix.Setfsuid(nobody)
		defer func() { _ = unix.Setfsuid(0) }()
	}
	if got := nearestReachable(filepath.Join(home, "data", "uploads")); got != home {
		t.Errorf("got %s for a folder inside %s", got, home)
	}
	if missing := home + "-missing"; nearestReachable(missing) != missing {
		t.Error("a missing folder must not stand for its parent's disk")
	}
}
