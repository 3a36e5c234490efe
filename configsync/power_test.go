package configsync

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// disk is an ext4 file system in a file. It needs root.
type disk struct {
	t          *testing.T
	image, dir string
}

func newDisk(t *testing.T, dir string) disk {
	d := disk{t, filepath.Join(t.TempDir(), "image"), dir}
	d.run("mkfs.ext4", "-q", d.image, "16m")
	d.mount()
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return d
}

func (d disk) run(name string, args ...string) {
	d.t.Helper()
	if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
		d.t.Fatalf("%s: %v: %s", name, err, out)
	}
}

// mount uses a new loop device, because the previous one may still hold a dead file system.
func (d disk) mount() {
	const script = `device=$(losetup --find --show "$1") || exit
trap 'losetup --detach "$device"' EXIT
mount -o noauto_da_alloc "$device" "$2"`
	d.run("sh", "-c", script, "sh", d.image, d.dir)
}

// cutPower drops all writes that have not reached the disk, and mounts it again.
func (d disk) cutPower() {
	const shutdown, noFlush = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN and EXT4_GOING_FLAGS_NOLOGFLUSH
	dir, err := os.Open(d.dir)
	must(d.t, err)
	must(d.t, unix.IoctlSetPointerInt(int(dir.Fd()), shutdown, noFlush))
	must(d.t, dir.Close())
	must(d.t, unix.Unmount(d.dir, 0))
	d.mount()
}

func TestARecordedEditSurvivesAPowerCut(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	etc := newDisk(t, a.path("/etc"))
	for name, edit := range map[string]func(){
		"overwrite": func() { a.write("secret", "two", 0o640) },
		"create":    func() { a.write("dir/new", "new", 0o644) },
		"link":      func() { must(t, os.Symlink("nowhere", a.path("link"))) },
		"remove":    func() { must(t, os.Remove(a.path("old"))) },
	} {
		a.write("secret", "one", 0o640)
		a.write("old", "old", 0o644)
		etc.run("sync", "--file-system", etc.dir)
		a.lead(1)
		edit()
		a.lead(1)
		a.problemIs("")
		want := a.Status()[0].Revision.Number

		etc.cutPower()
		a.restart(0)
		a.lead(1)
		b.follow(a)
		if got := b.Status()[0].Revision.Number; got != want {
			t.Errorf("%s: b has revision %d, want %d: %s", name, got, want, b.events[len(b.events)-1])
		}
	}
}
