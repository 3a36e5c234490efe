package monitor

import (
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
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

func TestStateLost(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	if err := statefile.Write(v.host.Layout.Membership(), node.Record{}); err != nil || v.stateLost() {
		t.Fatalf("a member has lost its state: %v", err)
	}
	if err := os.RemoveAll(v.host.Layout.State); err != nil || !v.stateLost() {
		t.Errorf("the deletion is not noticed: %v", err)
	}
}

func TestTheDiskOfTheVersionsIsMeasured(t *testing.T) {
	v := vitals{host: &node.Host{Layout: config.Paths(t.TempDir())}}
	dir := v.host.Layout.FileSync()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	otherDisk := "/dev/shm"
	if strings.HasPrefix(dir, otherDisk) { // as in make test
		otherDisk = "/"
	}
	if err := os.Symlink(otherDisk, filepath.Join(dir, "versions")); err != nil { // a mount needs root
		t.Fatal(err)
	}
	if disks := v.disks(); len(disks) != 2 || disks[1].Path != "/var/lib/understudy/file-sync/versions" {
		t.Errorf("the disks are %+v", disks)
	}
}
