package configsync

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// smallDisk gives a host's revisions and versions a disk of their own. It returns functions that
// fill that disk and make room again. Only root can mount it.
func (h *host) smallDisk() (fill, makeRoom func()) {
	dir := h.path("/var/lib")
	must(h.t, os.MkdirAll(dir, 0o755))
	must(h.t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"))
	h.t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	fill = func() {
		if err := os.WriteFile(dir+"/filler", make([]byte, 2<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
			h.t.Fatalf("the disk did not fill up: %v", err)
		}
	}
	return fill, func() { must(h.t, os.Remove(dir+"/filler")) }
}

// The cluster keeps only its last events, so one for each round would push out all others.
func TestAFullDiskCausesOneEvent(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	fill, makeRoom := b.smallDisk()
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

	fill()
	a.write("secret", "two", 0o640)
	a.lead(1)
	expectOneEvent(func() { b.follow(a) })
	makeRoom()
	b.follow(a)

	fill()
	b.write("secret", "three", 0o640)
	expectOneEvent(func() { b.lead(2) })
}

// A write to a full disk cuts the file short. That must not reach the successor when there is room
// again, because the successor restarts the application with it.
func TestEditThatAFormerActiveNodeCannotRecordIsUndone(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	fill, makeRoom := b.smallDisk()
	b.follow(a)
	b.lead(2, a)
	fill()
	b.write("secret", "tw", 0o640)
	b.lead(2, a)
	a.lead(3, b)
	b.follow(a)
	b.problemIs("no space left on device")

	makeRoom()
	b.follow(a)
	a.lead(3, b)
	a.has("secret", "one")
	b.has("secret", "one")
	b.has(b.reported("in place of")+"/secret", "tw")
}

// The disk fills up after the install. A restart in each round would keep the application down.
func TestAFullDiskCausesOneRestart(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	fill, _ := b.smallDisk()
	b.maintenance = &cluster.Maintenance{}
	b.follow(a)
	fill()
	b.maintenance = nil
	for range 3 {
		b.lead(2, a)
	}
	if b.restarts != 1 {
		t.Errorf("the unit was restarted %d times", b.restarts)
	}
}
