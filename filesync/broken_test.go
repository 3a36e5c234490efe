package filesync

import (
	"errors"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"
	"golang.org/x/sys/unix"
)

// A standby cannot compare its files with a broken folder. So the hand-over from such a folder
// depends on what the active node reports about the standby.
func TestABrokenFolderStillKnowsWhatAPeerLacks(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	b.stop()
	a.writeMany("uploads", 500)
	must(t, a.wait(time.Minute))
	marker := a.path(a.engine.folders[0].marker())
	must(t, os.Rename(marker, marker+".away"))
	eventually(t, "a is broken", func() bool { return a.report().Broken })

	b.run()
	eventually(t, "a has b's index", func() bool { return a.engine.comparePeers()["b"].ready })
	if lag := a.report().Peers["b"]; lag.Files != 500 {
		t.Errorf("a reports that b lacks %+v, want 500 files", lag)
	}

	// After a boot without the folder, any standby is better.
	a.stop()
	a.run()
	eventually(t, "a reports b", func() bool {
		r := a.report()
		lag, compared := r.Peers["b"]
		return r.Broken && compared && lag.Changes == 0
	})
}

func mustRun(t *testing.T, argv ...string) {
	t.Helper()
	if out, err := exec.Command(argv[0], argv[1:]...).CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", argv, err, out)
	}
}

func mountExt4(t *testing.T, image, dir string) {
	t.Helper()
	must(t, os.MkdirAll(dir, 0o755))
	mustRun(t, "mkfs.ext4", "-q", image, "32m")
	mustRun(t, "mount", "-o", "loop", image, dir)
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
}

func TestAHungDiskBreaksItsFolder(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	disk, image := a.path("."), a.path("../image")
	mountExt4(t, image, disk)
	a.opts.DiskTimeout = time.Second
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("before", "1")
	eventually(t, "b has the file", func() bool { return b.read("before") == "1" })

	mustRun(t, "fsfreeze", "--freeze", disk)
	t.Cleanup(func() { _ = exec.Command("fsfreeze", "--unfreeze", disk).Run() }) // may be thawed
	eventually(t, "a reports the hung disk", func() bool {
		r := a.report()
		return r.Broken && strings.Contains(r.Problem, "its disk hangs")
	})
	if _, compared := a.report().Peers["b"]; !compared {
		t.Error("a does not know what b lacks, so it cannot hand over")
	}

	mustRun(t, "fsfreeze", "--unfreeze", disk)
	a.write("after", "2")
	eventually(t, "a works again", func() bool { return !a.report().Broken && b.read("after") == "2" })
}

// a's reads hang while c fetches from it, and its heartbeats continue. c must still follow b.
func TestAHungPeerBlocksNoStandby(t *testing.T) {
	st, a, b, c := trio(t)
	serving := a.engine.network.all()["c"].link.Load().serving["data"]
	for range serveParallel {
		serving <- struct{}{}
	}
	defer func() {
		for range serveParallel {
			<-serving
		}
	}()
	a.writeMany("uploads", 100)
	a.sendTo(b)
	a.engine.folders[0].setState(nil, errors.New("its disk hangs"))
	st.handOver(b, 2)
	b.write("later", "1")
	must(t, b.wait(requestTimeout/2, c))
}

// A read that hangs keeps its place, like an answer that is not sent yet.
func TestHungReadsBlockNoOtherFolder(t *testing.T) {
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	st.activate("a", 1)
	for _, n := range s {
		other := Folder{ID: "other", Name: "/other", Path: n.path("../other")}
		n.opts.Folders = append(n.opts.Folders, other)
		n.run()
	}
	a.write("x", "1")
	a.sendTo(b)
	l := a.engine.network.all()["b"].link.Load()
	for range serveParallel {
		answer, err := l.Request(nil, &protocol.Request{Folder: "data", Name: "x", Size: 1})
		must(t, err)
		defer answer.Close()
	}
	must(t, os.WriteFile(a.path("../other/upload"), []byte("2"), 0o644))
	has(t, "../other/upload", "2", b)
}

// a's folder fails while b fetches from it, but a can still read it.
func TestAPeerWithAReadOnlyFolderStillSends(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "1")
	a.sendTo(b)
	a.engine.folders[0].setState(nil, errors.New("read-only file system"))
	f := b.engine.folders[0]
	eventually(t, "b knows that a's folder fails", func() bool { return f.failsOn("a") })
	_, err := f.request(t.Context(), "a", &protocol.Request{Folder: f.ID, Name: "x", Size: 1})
	must(t, err)
}

// fsck drops what it cannot repair. The standby may then have the only copy.
func TestARepairedDiskDeletesNothing(t *testing.T) {
	for name, restart := range map[string]bool{"file-sync runs": false, "file-sync is stopped": true} {
		t.Run(name, func(t *testing.T) {
			_, a, b := pair(t)
			a.write("dropped", "1")
			a.write("removed", "2")
			a.sendTo(b)
			marker := a.path(a.engine.folders[0].marker())
			must(t, os.Rename(marker, marker+".away"))
			a.fails("marker")
			if restart {
				a.stop()
			}
			must(t, errors.Join(os.Remove(a.path("dropped")), os.Rename(marker+".away", marker)))
			if restart {
				a.run()
			}
			inSync(t, 1, a)
			a.sendTo(b)
			if b.read("dropped") != "1" {
				t.Fatal("b has deleted its copy")
			}
			has(t, "dropped", "1", a)

			a.stop() // the next scan trusts the folder again
			must(t, os.Remove(a.path("removed")))
			a.run()
			allHave(t, map[string]string{"dropped": "1"}, a, b)
		})
	}
}

// A file server holds a lease on each file that a client caches. The disk is sound meanwhile.
func TestAPassingErrorIsNoFaultOfTheDisk(t *testing.T) {
	_, a, b := pair(t)
	a.write("edited", "1")
	a.write("removed", "2")
	a.sendTo(b)
	marker, err := os.Open(a.path(a.engine.folders[0].marker()))
	must(t, err)
	defer marker.Close()
	eventually(t, "the marker has a lease", func() bool {
		_, err := unix.FcntlInt(marker.Fd(), unix.F_SETLEASE, unix.F_RDLCK)
		return err == nil
	})
	must(t, os.Remove(a.path("removed")))
	a.write("edited", "new")
	a.fails(syscall.EAGAIN.Error())
	must(t, marker.Close())
	allHave(t, map[string]string{"edited": "new"}, b, a)
}

// After an error, ext4 refuses writes. On recent kernels, statfs still calls it writable.
func TestAnAbortedDiskStaysBrokenAndDeletesNothing(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	disk, image := a.path("."), a.path("../image")
	mountExt4(t, image, disk)
	a.opts.DiskTimeout = 3 * time.Second
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("dropped", "1")
	a.sendTo(b)

	mustRun(t, "mount", "-o", "remount,abort", disk)
	eventually(t, "a reports the error", func() bool {
		r := a.report()
		return r.Broken && !strings.Contains(r.Problem, "its disk hangs")
	})
	for end := time.Now().Add(2 * time.Second); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		if !a.report().Broken {
			t.Error("the folder works again, so a does not hand over")
			break
		}
	}

	a.stop()
	mustRun(t, "umount", disk)
	mustRun(t, "mount", "-o", "loop", image, disk)
	must(t, os.Remove(a.path("dropped")))
	a.run()
	inSync(t, 1, a)
	a.sendTo(b)
	if b.read("dropped") != "1" {
		t.Error("b has deleted its copy")
	}
}
