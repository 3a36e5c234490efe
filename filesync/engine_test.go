package filesync

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/versions"
)

func TestChangesOfTheActiveReachAll(t *testing.T) {
	_, a, b, c := trio(t)
	a.write("notes/one.txt", "one")
	a.write("two.txt", "two")
	a.write("big.bin", strings.Repeat("0123456789abcdef", 1<<16))
	a.write("scratch.ignored", "stays here")
	must(t, os.Symlink("two.txt", a.path("link")))
	must(t, os.Chmod(a.path("two.txt"), 0o640))
	has(t, "notes/one.txt", "one", b, c)
	has(t, "two.txt", "two", b, c)
	has(t, "big.bin", a.read("big.bin"), b, c)
	inSync(t, 1, a, b, c)

	a.sendTo(b, c)
	a.write("notes/one.txt", "one, changed")
	must(t, os.Rename(a.path("two.txt"), a.path("renamed.txt")))
	must(t, os.Remove(a.path("link")))
	has(t, "notes/one.txt", "one, changed", b, c)
	has(t, "renamed.txt", "two", b, c)
	has(t, "two.txt", "-", b, c)
	for _, s := range []*testNode{b, c} {
		eventually(t, "mode follows", func() bool {
			info, err := os.Stat(s.path("renamed.txt"))
			return err == nil && info.Mode().Perm() == 0o640
		})
		eventually(t, "link is kept", func() bool { return slices.Equal(s.kept("", "link"), []string{"-> two.txt"}) })
		if got := s.kept(versions.Replaced, "notes/one.txt"); !slices.Equal(got, []string{"one"}) {
			t.Errorf("%s kept %q of the replaced file", s.name, got)
		}
		if s.read("scratch.ignored") != "-" {
			t.Errorf("%s received an ignored file", s.name)
		}
		if _, err := os.Lstat(s.path(".stignore")); err == nil {
			t.Errorf("%s: the ignore patterns were written into the folder", s.name)
		}
	}
	must(t, os.RemoveAll(a.path("notes")))
	for _, s := range []*testNode{b, c} {
		eventually(t, "directory goes", func() bool { _, err := os.Lstat(s.path("notes")); return os.IsNotExist(err) })
		if got := s.kept("", "notes/one.txt"); !slices.Equal(got, []string{"one", "one, changed"}) {
			t.Errorf("%s kept %q", s.name, got)
		}
		if got := s.kept("", "notes"); !slices.Equal(got, []string{"(directory)"}) {
			t.Errorf("%s kept %q of the directory", s.name, got)
		}
	}
}

func TestRoleMovesAndFormerActiveFollows(t *testing.T) {
	st, a, b, c := trio(t)
	a.write("x", "from a")
	has(t, "x", "from a", b, c)
	inSync(t, 1, a, b, c)

	st.activate("b", 2)
	inSync(t, 2, a, b, c)
	b.write("x", "from b")
	b.write("y", "new")
	has(t, "x", "from b", a, c)
	has(t, "y", "new", a, c)
	inSync(t, 2, a, b, c)

	eventually(t, "the time for late writes ends", func() bool {
		s, _ := a.engine.folders[0].state()
		return s.terms.phase(st.term("a")) == termClosed
	})
	a.write("x", "too late")
	eventually(t, "a keeps its edit", func() bool { return slices.Contains(a.kept(versions.Local, "x"), "too late") })
	has(t, "x", "from b", a)
	for _, s := range []*testNode{b, c} {
		if s.read("x") != "from b" || slices.Contains(s.kept("", "x"), "too late") {
			t.Errorf("%s took the former active's edit", s.name)
		}
	}
}

func TestEditsOnAStandbyAreKeptAndReverted(t *testing.T) {
	_, a, b, c := trio(t)
	a.write("x", "right")
	a.write("gone", "right")
	has(t, "x", "right", b, c)
	has(t, "gone", "right", b, c)
	inSync(t, 1, a, b, c)

	b.write("x", "edited on b")
	b.write("dir/new", "made on b")
	must(t, os.Remove(b.path("gone")))
	eventually(t, "the edit is kept", func() bool { return slices.Contains(b.kept(versions.Local, "x"), "edited on b") })
	eventually(t, "the new file is kept", func() bool { return slices.Contains(b.kept(versions.Local, "dir/new"), "made on b") })
	has(t, "x", "right", b)
	has(t, "dir/new", "-", b)
	has(t, "gone", "right", b)
	inSync(t, 1, a, b, c)
	for _, s := range []*testNode{a, c} {
		if s.read("x") != "right" || s.read("dir/new") != "-" || s.read("gone") != "right" {
			t.Errorf("%s took an edit of a standby", s.name)
		}
	}
}

// The changes are made while no node is active, so nobody reverts them before the promotion.
func TestPromotionDoesNotPublishEditsOfTheStandby(t *testing.T) {
	st, a, b, c := trio(t)
	a.write("x", "right")
	a.write("gone", "right")
	a.sendTo(b, c)
	a.stop()
	b.write("x", "edited on b")
	must(t, os.Remove(b.path("gone")))
	b.sendTo()
	st.activate("b", 2)
	has(t, "x", "right", b, c)
	has(t, "gone", "right", b, c)
	if got := b.kept(versions.Local, "x"); !slices.Contains(got, "edited on b") {
		t.Errorf("b kept %q", got)
	}
}

func TestVersionsInQuickSuccessionAreAllKept(t *testing.T) {
	_, a, b := pair(t)
	texts := []string{"v1", "v2, longer", "v3, longer still", "v4, the longest of them all"}
	for _, text := range texts {
		a.write("x", text)
		has(t, "x", text, b)
	}
	if got := b.kept(versions.Replaced, "x"); !slices.Equal(got, texts[:3]) {
		t.Errorf("kept %q", got)
	}
}

// A restore must know that the file is older than its new time.
func TestATouchIsRecorded(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "text")
	a.sendTo(b)
	old, err := os.Stat(a.path("x"))
	must(t, err)
	must(t, os.Chtimes(a.path("x"), time.Time{}, old.ModTime().Add(time.Minute)))
	a.sendTo(b)
	kept, err := b.engine.Versions("/data/x")
	must(t, err)
	if !slices.ContainsFunc(kept, func(v cluster.FileVersion) bool { return v.Touched && v.Size == 0 && v.Written.Equal(old.ModTime()) }) {
		t.Errorf("b has kept %+v, want the former time without the data", kept)
	}
}

func TestAnUnmountedFolderDeletesNothing(t *testing.T) {
	st, a, b, c := trio(t)
	a.write("x", "1")
	a.write("y", "2")
	a.sendTo(b, c)
	inSync(t, 1, a, b, c)

	folder := a.opts.Folders[0].Path
	must(t, os.Rename(folder, folder+".mounted"))
	must(t, os.Mkdir(folder, 0o755))
	problem := func() bool {
		r := a.report()
		return r.Complete == cluster.No && strings.Contains(r.Problem, "marker") && strings.Contains(r.Problem, folder)
	}
	eventually(t, "the active says so", problem)
	if err := a.wait(time.Minute, b); err == nil {
		t.Error("a wait succeeds without the folder")
	}
	a.stop()
	a.run() // a restart neither makes a marker nor forgets
	eventually(t, "the active still says so", problem)
	if names, _ := os.ReadDir(folder); len(names) > 0 {
		t.Errorf("files were created in the empty folder: %v", names)
	}
	for _, s := range []*testNode{b, c} {
		if s.read("x") != "1" || s.read("y") != "2" {
			t.Errorf("%s lost a file", s.name)
		}
	}
	st.activate("b", 2) // not even as a receiver does anything happen there
	b.write("z", "3")
	has(t, "z", "3", c)
	eventually(t, "the former active says so", func() bool { return problem() && a.report().Epoch == 2 })
	if a.read("z") != "-" {
		t.Error("files were put into an empty mount point")
	}
	must(t, os.Remove(folder))
	must(t, os.Rename(folder+".mounted", folder))
	has(t, "z", "3", a)
	inSync(t, 2, a, b, c)
}

func TestARestartKeepsTheIndex(t *testing.T) {
	_, a, b, c := trio(t)
	a.write("x", "1")
	has(t, "x", "1", b, c)
	inSync(t, 1, a, b, c)
	a.write("same", "1")
	a.sendTo(b, c)
	version := a.engine.folders[0].entry("same").Version
	a.stop()
	a.write("meanwhile", "2") // written by the manager while file-sync was away
	must(t, os.Remove(a.path("x")))
	a.run()
	has(t, "meanwhile", "2", b, c)
	has(t, "x", "-", b, c)
	inSync(t, 1, a, b, c)
	if got := a.engine.folders[0].entry("same").Version; !got.Equal(version) {
		t.Errorf("the version of an unchanged file went from %v to %v", version, got)
	}
	if got := a.kept("", "meanwhile"); len(got) > 0 {
		t.Errorf("the active node reverted its own file: %q", got)
	}
}

func TestFilesFlowWithoutConsul(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "1")
	a.sendTo(b)
	st.fail(true)
	for _, s := range []*testNode{a, b} {
		eventually(t, "the role is unknown", func() bool { return s.engine.folders[0].applyRole() == "" })
	}
	b.write("new", "made on b")
	b.sendTo()
	must(t, os.Remove(a.path("x")))
	a.write("y", "still flows")
	a.sendTo(b)
	if b.read("y") != "still flows" || b.read("new") == "-" || b.read("x") == "-" {
		t.Errorf("without a known active node, files must arrive and none may go: %v", b.contents())
	}
	st.fail(false)
	allHave(t, map[string]string{"y": "still flows"}, a, b)
}

func TestVersionsMayLieOnAnotherFileSystem(t *testing.T) {
	const shm = "/dev/shm"
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	dir, err := os.MkdirTemp(shm, "filesync")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	b.opts.StateDir = filepath.Join(dir, "state")
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("d/x", "1")
	must(t, os.Symlink("x", a.path("d/l")))
	has(t, "d/l", "1", b)
	has(t, "d/x", "1", b)
	must(t, os.RemoveAll(a.path("d")))
	eventually(t, "all is kept", func() bool {
		return slices.Equal(b.kept("", "d/x"), []string{"1"}) && slices.Equal(b.kept("", "d/l"), []string{"-> x"}) &&
			slices.Equal(b.kept("", "d"), []string{"(directory)"})
	})
}

// The kernel does not report a write through a hard link outside the folder.
func TestANewRescanIntervalNeedsNoRestart(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "old")
	must(t, os.Link(a.path("x"), a.path("../link")))
	a.sendTo(b)
	must(t, os.WriteFile(a.path("../link"), []byte("new"), 0o644))
	st.change(func(v *cluster.View) {
		v.Info = &cluster.Info{ID: v.Info.ID, Options: cluster.Options{"file_rescan_interval": "1s"}}
	})
	has(t, "x", "new", b)
}

// backup-runner compares them with understudy.yaml.
func TestReportListsFolders(t *testing.T) {
	_, nodes := newTestNodes(t, "a")
	nodes[0].run()
	if got := nodes[0].report().Folders; len(got) != 1 || !slices.Equal(got["/data"], []string{"*.ignored"}) {
		t.Errorf("the report lists %q", got)
	}
}

// An operator has added a folder on the active node only. A failover would lose all its files.
func TestAStandbyThatLacksAFolderIsIncomplete(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	a.opts.Folders = append(a.opts.Folders, Folder{ID: "srv-more", Name: "/srv/more", Path: a.path("../more")})
	st.activate("a", 1)
	a.run()
	b.run()
	b.fails("srv-more")
	if r := b.report(); r.Complete != cluster.No || r.Broken {
		t.Errorf("b reports %+v", r)
	}
}
