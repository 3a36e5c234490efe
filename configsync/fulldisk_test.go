package configsync

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// withSmallDisk runs a test on two hosts, of which b has a small disk for its revisions and
// versions. Only root can mount that disk, so the test does not run for other users.
func withSmallDisk(t *testing.T, test func(a, b *host)) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	dir := hosts[1].path("/var/lib")
	must(t, os.MkdirAll(dir, 0o755))
	must(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	test(hosts[0], hosts[1])
}

// fillDisk fills the disk that withSmallDisk has mounted.
func (h *host) fillDisk() {
	h.t.Helper()
	err := os.WriteFile(h.path("/var/lib/filler"), make([]byte, 2<<20), 0o600)
	if !errors.Is(err, syscall.ENOSPC) {
		h.t.Fatalf("the disk did not fill up: %v", err)
	}
}

func (h *host) makeRoom() { must(h.t, os.Remove(h.path("/var/lib/filler"))) }

// The cluster keeps only its last events, so one for each round would push out all others.
func TestAFullDiskCausesOneEvent(t *testing.T) {
	withSmallDisk(t, func(a, b *host) {
		b.follow(a)
		expectOneEvent := func(round func()) {
			t.Helper()
			b.events = nil
			round()
			round()
			b.problemIs("no space left on device")
			if len(b.events) != 1 {
				t.Errorf("the events are %q, want one", b.events)
			}
		}

		b.fillDisk()
		a.write("secret", "two", 0o640)
		a.lead(1)
		expectOneEvent(func() { b.follow(a) })
		b.makeRoom()
		b.follow(a)

		b.fillDisk()
		b.write("secret", "three", 0o640)
		expectOneEvent(func() { b.lead(2) })
	})
}

// A write to a full disk cuts the file short. That must not reach the successor when there is room
// again, because the successor restarts the application with it.
func TestEditThatAFormerActiveNodeCannotRecordIsUndone(t *testing.T) {
	withSmallDisk(t, func(a, b *host) {
		b.follow(a)
		b.lead(2, a)
		b.fillDisk()
		b.write("secret", "tw", 0o640)
		b.lead(2, a)
		a.lead(3, b)
		b.follow(a)
		b.problemIs("no space left on device")

		b.makeRoom()
		b.follow(a)
		a.lead(3, b)
		a.has("secret", "one")
		b.has("secret", "one")
		b.has(b.reported("in place of")+"/secret", "tw")
	})
}

// The disk fills up after the install. A restart in each round would keep the application down.
func TestAFullDiskCausesOneRestart(t *testing.T) {
	withSmallDisk(t, func(a, b *host) {
		b.maintenance = &cluster.Maintenance{}
		b.follow(a)
		b.fillDisk()
		b.maintenance = nil
		for range 3 {
			b.lead(2, a)
		}
		if b.restarts != 1 {
			t.Errorf("the unit was restarted %d times", b.restarts)
		}
	})
}
