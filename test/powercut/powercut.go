// Package powercut gives a test a disk that can lose its power.
package powercut

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// Disk is an ext4 file system in a file.
type Disk struct {
	t          *testing.T
	image, dir string
}

// NewDisk mounts an empty disk on dir until the test ends. It needs root.
func NewDisk(t *testing.T, dir string) Disk {
	d := Disk{t, filepath.Join(t.TempDir(), "image"), dir}
	d.run("mkfs.ext4", "-q", d.image, "16m")
	d.mount()
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return d
}

func (d Disk) run(name string, args ...string) {
	d.t.Helper()
	if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
		d.t.Fatalf("%s: %v: %s", name, err, out)
	}
}

// mount uses a new loop device, because the previous one may still hold a dead file system.
func (d Disk) mount() {
	const script = `device=$(losetup --find --show "$1") || exit
trap 'losetup --detach "$device"' EXIT
mount -o noauto_da_alloc "$device" "$2"`
	d.run("sh", "-c", script, "sh", d.image, d.dir)
}

// Sync makes all writes so far durable.
func (d Disk) Sync() { d.run("sync", "--file-system", d.dir) }

// CutPower drops all writes that have not reached the disk, and mounts it again.
func (d Disk) CutPower() {
	const shutdown, noFlush = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN and EXT4_GOING_FLAGS_NOLOGFLUSH
	dir, err := os.Open(d.dir)
	if err == nil {
		err = errors.Join(unix.IoctlSetPointerInt(int(dir.Fd()), shutdown, noFlush), dir.Close(), unix.Unmount(d.dir, 0))
	}
	if err != nil {
		d.t.Fatalf("cut the power: %v", err)
	}
	d.mount()
}
