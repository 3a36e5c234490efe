package filesync

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// swapDisk exchanges the folder with a directory beside it, and restarts the node.
func (s *testNode) swapDisk(other string) {
	s.t.Helper()
	s.swapDiskAfter(other, func() {})
}

// swapDiskAfter calls lastWrites before the swap. The node is stopped by then, so no scan finds
// those writes.
func (s *testNode) swapDiskAfter(other string, lastWrites func()) {
	s.t.Helper()
	s.stop()
	lastWrites()
	folder, beside, temp := s.path("."), s.path("../"+other), s.path("../swapping")
	must(s.t, errors.Join(os.Rename(folder, temp), os.Rename(beside, folder), os.Rename(temp, beside)))
	s.run()
}

func (s *testNode) hasClosedItsTerm() bool {
	session, _ := s.engine.folders[0].state()
	return session != nil && session.terms.phase(s.opts.Term()) == termClosed
}

// The active node changes x, and the wrong disk is mounted before a standby has that change. The
// cluster continues with other files, which the right disk must not undo.
func TestTheRightDiskComesBackWithItsLastChanges(t *testing.T) {
	for name, c := range map[string]struct{ current, scanned, handOver, conflict bool }{
		"an old copy, not scanned":           {},
		"an old copy, not sent":              {scanned: true},
		"a current copy":                     {current: true},
		"a hand-over, not sent":              {scanned: true, handOver: true},
		"a hand-over, not scanned, conflict": {handOver: true, conflict: true}, // as after a crash
	} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			if !c.current {
				a.copyFolder()
			}
			for _, name := range []string{"x", "edited", "removed"} {
				a.write(name, "old")
			}
			a.sendTo(b)
			b.stop()
			if c.scanned {
				a.write("x", "new")
				a.sendTo()
			}
			a.swapDiskAfter("copy", func() {
				if c.current {
					a.copyFolder()
				}
				if !c.scanned {
					a.write("x", "new")
				}
			})
			b.run()
			a.sendTo(b)
			allHave(t, map[string]string{"x": "old", "edited": "old", "removed": "old"}, a, b)
			active, standby := a, b
			if c.handOver {
				active, standby = b, a
				st.handOver(b, 2)
				eventually(t, "a closes its term", a.hasClosedItsTerm)
			}
			active.write("edited", "meanwhile")
			active.write("created", "meanwhile")
			must(t, os.Remove(active.path("removed")))
			active.sendTo(standby)

			a.swapDisk("copy")
			a.sendTo(b)
			want := map[string]string{"x": "new", "edited": "meanwhile", "created": "meanwhile"}
			if c.conflict {
				conflicts := b.engine.Conflicts()
				if len(conflicts) != 1 {
					t.Fatalf("b has %v, and a has reverted %q", b.contents(), a.kept("local", "x"))
				}
				want["x"], want[filepath.Base(string(conflicts[0].Path))] = "old", "new"
			}
			if got := b.read("x"); got != want["x"] {
				t.Fatalf("b has %q, and a has reverted %q", got, a.kept("local", "x"))
			}
			allHave(t, want, a, b)
		})
	}
}

// file-sync keeps running while two wrong disks follow each other.
func TestTheRightDiskComesBackAfterTwoOthers(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := pair(t)
	a.write("x", "old")
	a.sendTo(b)
	b.stop()
	a.write("x", "new")
	a.sendTo()
	for range 2 {
		mount(t, a.path("."), 0, "size=16m")
		a.fails("is missing")
		marker := a.path(a.engine.folders[0].marker())
		must(t, errors.Join(os.Mkdir(filepath.Dir(marker), 0o755), os.WriteFile(marker, nil, 0o644)))
		inSync(t, 1, a)
	}
	b.run()
	a.write("created", "meanwhile")
	a.sendTo(b)
	has(t, "x", "old", a)
	for range 2 {
		must(t, syscall.Unmount(a.path("."), syscall.MNT_DETACH))
	}
	allHave(t, map[string]string{"x": "new", "created": "meanwhile"}, a, b)
}

func TestTheDiskOfAStandbyComesBackWithoutItsChanges(t *testing.T) {
	for name, serves := range map[string]bool{"still a standby": false, "active meanwhile": true} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			b.copyFolder()
			a.write("x", "good")
			a.sendTo(b)
			b.swapDiskAfter("copy", func() {
				b.write("x", "written on a standby")
				b.write("created", "on a standby")
			})
			has(t, "x", "good", b)
			if serves {
				st.handOver(b, 2)
				st.handOver(a, 3)
				eventually(t, "b closes its term", b.hasClosedItsTerm)
			}
			b.swapDisk("copy")
			b.sendTo(a)
			if a.read("created") != "-" {
				t.Fatalf("a has %v", a.contents())
			}
			allHave(t, map[string]string{"x": "good"}, a, b)
		})
	}
}

func TestADiskThatComesBackDeletesNothingAfterAnInterruption(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "data")
	a.sendTo(b)
	a.swapDiskAfter("copy", a.copyFolder)
	a.sendTo(b)
	must(t, os.Remove(a.path("../copy/x")))
	top := a.engine.folders[0].topFile() // a session reads it right after its first scan
	a.swapDiskAfter("copy", func() { must(t, os.WriteFile(top, []byte("{"), 0o600)) })
	a.fails("is damaged")
	a.stop()
	must(t, os.Remove(top))
	a.run()
	a.sendTo(b)
	if b.read("x") != "data" {
		t.Fatal("b has deleted the file")
	}
	has(t, "x", "data", a)

	a.stop() // the next scan is an ordinary one again
	must(t, os.Remove(a.path("x")))
	a.run()
	allHave(t, map[string]string{}, a, b)
}

func TestFormerDisksAreForgotten(t *testing.T) {
	_, a, _ := pair(t)
	a.write("x", "data")
	a.sendTo()
	s, _ := a.engine.folders[0].state()
	old := disk{Generation: generation{ID: 1}, Replaced: time.Now().Add(-keepFor - time.Hour)}
	recent := disk{Generation: generation{ID: 3}, Replaced: time.Now()}
	must(t, errors.Join(s.index.setAside(old), s.index.setAside(recent), s.prune()))
	for marker, want := range map[generation]generation{old.Generation: {}, recent.Generation: recent.Generation} {
		if got, err := s.index.formerDisk(marker); err != nil || got.Generation != want {
			t.Errorf("disk %d: got %v, %v", marker.ID, got, err)
		}
	}
}

func TestADiskWithoutAMarkerDoesNotEndTheTerm(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "old")
	a.sendTo(b)
	must(t, os.Mkdir(a.path("../empty"), 0o755))
	a.swapDiskAfter("empty", func() { a.write("x", "new") })
	a.fails("is missing")
	st.handOver(b, 2)
	a.swapDisk("empty")
	a.sendTo(b)
	if all := fmt.Sprint(b.contents()); len(b.engine.Conflicts()) != 1 || !strings.Contains(all, ":new") {
		t.Errorf("b has %s", all)
	}
}

func TestFilesOnTheWrongDiskAreReportedUntilTheyArrive(t *testing.T) {
	st, a, b := pair(t)
	must(t, errors.Join(os.Mkdir(a.path("../wrong"), 0o755), os.Mkdir(a.path("../empty"), 0o755)))
	a.write("dir/upload", "an earlier file of that name")
	a.sendTo(b)
	must(t, os.RemoveAll(a.path("dir")))
	a.sendTo(b)
	a.swapDisk("wrong")
	a.fails("is missing")
	for _, name := range []string{"dir/upload", "spool", "temporary", "lock.ignored"} {
		a.write(name, "stray")
	}
	a.warns("lacks 3 files")
	must(t, os.Remove(a.path("temporary")))
	a.warns("lacks 2 files")
	st.recorded(t, "wrote to the wrong disk")
	st.handOver(b, 2)

	// The operator moves one file aside, and the others to the active node.
	must(t, os.Rename(a.path("dir"), a.path("../aside")))
	a.write("late", "stray")
	a.warns("lacks 3 files")
	for _, name := range []string{"spool", "late"} {
		must(t, os.Rename(a.path(name), b.path(name)))
	}

	a.swapDisk("empty") // the wrong disk is unmounted
	a.fails("is missing")
	a.swapDisk("wrong")
	inSync(t, 2, a, b)
	eventually(t, "a forgets the files that have arrived", func() bool {
		return !a.hasWarning("lacks 3") && !a.hasWarning("lacks 2")
	})
	if !a.hasWarning("dir/upload") {
		t.Fatalf("the right disk has ended the warning: %+v", a.report())
	}
	must(t, os.Rename(a.path("../aside"), b.path("dir")))
	a.stopsWarning()
	has(t, "dir/upload", "stray", a)
}

// The successor writes the same names as the node with the wrong disk, but not the same records.
func TestTheApplicationDoesNotEndTheWarningOfTheWrongDisk(t *testing.T) {
	st, a, b := pair(t)
	must(t, os.Mkdir(a.path("../wrong"), 0o755))
	a.write("log", "before")
	a.write("rotated", "before")
	a.sendTo(b)
	a.swapDiskAfter("wrong", func() {
		for _, name := range []string{"../wrong/copied", "../wrong/log", "../wrong/rotated"} {
			a.write(name, "stray")
			must(t, os.Chtimes(a.path(name), time.Time{}, time.Now().Add(-time.Hour)))
		}
	})
	a.warns("lacks 3 files")
	st.handOver(b, 2)
	a.swapDisk("wrong")
	inSync(t, 2, a, b)
	b.write("log", "before, after")
	must(t, os.Remove(b.path("rotated")))
	b.sendTo(a)

	// This file arrives last. When it has left the list, a has also judged the others.
	must(t, os.Rename(a.path("../wrong/copied"), b.path("copied")))
	list := a.engine.folders[0].straysFile()
	eventually(t, "a forgets the copied file", func() bool {
		text, _ := os.ReadFile(list)
		return !strings.Contains(string(text), "copied")
	})
	if !a.hasWarning("lacks 2 files") || !a.hasWarning(list) {
		t.Fatalf("a warns %q, want a warning about 2 files that names their list", a.report().Warnings)
	}
	must(t, os.Remove(list))
	a.stopsWarning()
}

// The folder's owner can rename the marker. The advice in the message then loses no file.
func TestRenamedMarker(t *testing.T) {
	_, a, b := pair(t)
	must(t, os.Rename(a.path(".stfolder"), a.path("junk")))
	must(t, os.Chtimes(a.path("junk/data"), time.Now(), time.Now())) // as if file-sync had just written it
	a.write("upload", "meanwhile")
	a.fails("rename it back")
	a.warns("marker was missing")
	must(t, os.Rename(a.path("junk"), a.path(".stfolder")))
	a.stopsWarning()
	a.sendTo(b)
	has(t, "upload", "meanwhile", a, b)
}

// Two new file systems number their inodes alike, so the marker of a copy can get the same number.
func TestIncompleteCopyWithTheSameInode(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	mount(t, a.path("."), 0, "size=16m")
	mount(t, a.path("../new"), 0, "size=16m")
	st.activate("a", 1)
	a.run()
	b.run()
	inSync(t, 1, a, b)
	a.write("cut", "whole")
	a.write("not copied", "1")
	a.sendTo(b)
	a.stop()
	must(t, exec.Command("cp", "-a", a.path(".stfolder"), a.path("cut"), a.path("../new")).Run())
	must(t, os.Truncate(a.path("../new/cut"), 1))
	must(t, syscall.Unmount(a.path("."), syscall.MNT_DETACH))
	must(t, syscall.Mount(a.path("../new"), a.path("."), "", syscall.MS_BIND, ""))
	a.run()
	eventually(t, "a has both files again", func() bool { return a.read("cut") == "whole" && a.read("not copied") == "1" })
}

// Both hosts boot without their disks, and an earlier move has left a copy under each mount point.
func TestOldCopiesOnAllManagersReplaceNothing(t *testing.T) {
	for _, end := range []string{"the disks return", "the operator accepts it"} {
		t.Run(end, func(t *testing.T) {
			_, a, b := pair(t)
			a.write("x", "old")
			a.write("removed", "old")
			a.sendTo(b)
			old := a.contents()
			a.copyFolder()
			b.copyFolder()
			a.write("x", "new")
			must(t, os.Remove(a.path("removed")))
			a.sendTo(b)
			b.stop()
			a.swapDisk("copy")
			b.swapDisk("copy")
			a.write("created", "meanwhile") // it shows that the nodes have compared their indexes
			has(t, "created", "meanwhile", b)
			if err := a.wait(1500*time.Millisecond, b); err == nil || a.report().OldCopy == "" {
				t.Errorf("the old files count as current: the wait returns %v, and a reports %+v", err, a.report())
			}
			want := map[string]string{"x": "new"}
			if end == "the disks return" {
				b.swapDisk("copy")
				a.sendTo(b)
				a.swapDisk("copy")
			} else {
				must(t, os.Remove(a.engine.folders[0].oldCopyFile()))
				want = old
			}
			a.sendTo(b)
			if got := b.read("x"); got != want["x"] {
				t.Fatalf("b has %v", b.contents())
			}
			want["created"] = "meanwhile"
			allHave(t, want, a, b)
			eventually(t, "the reports end", func() bool { return a.report().OldCopy+b.report().OldCopy == "" })
		})
	}
}
