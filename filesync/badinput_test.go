package filesync

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func isRoot(t *testing.T) bool {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount file systems or change owners")
	}
	return os.Geteuid() == 0
}

// mount puts a small file system on a directory. It needs root.
func mount(t *testing.T, dir string, flags uintptr, options string) {
	t.Helper()
	must(t, os.MkdirAll(dir, 0o755))
	must(t, syscall.Mount("tmpfs", dir, "tmpfs", flags, options))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
}

func TestAFullFolder(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	mount(t, b.path("."), 0, "size=1m")
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("x", "old")
	a.sendTo(b)
	a.write("x", strings.Repeat("x", 2<<20))
	a.write("small", "fits")
	b.fails("no space left")
	st.recorded(t, "no space left")
	allHave(t, map[string]string{"x": "old", "small": "fits"}, b)
	if a.wait(time.Second, b) == nil {
		t.Error("b has confirmed a file that it has no room for")
	}
	mount(t, b.path("."), syscall.MS_REMOUNT, "size=16m")
	allHave(t, a.contents(), b)
	st.recorded(t, "works again on b")
}

func TestAReadOnlyFolderDoesNotStopTheOthers(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	mount(t, b.path("../etc"), syscall.MS_RDONLY, "")
	st.activate("a", 1)
	for _, x := range s {
		x.opts.Folders = append(x.opts.Folders, Folder{ID: "etc", Name: "/etc/app", Path: x.path("../etc")})
		x.run()
	}
	a.write("x", "1")
	a.write("../etc/y", "2")
	has(t, "x", "1", b)
	b.fails("read-only file system")
	mount(t, b.path("../etc"), syscall.MS_REMOUNT, "")
	has(t, "../etc/y", "2", b)
	inSync(t, 1, a, b)

	must(t, syscall.Unmount(b.path("../etc"), syscall.MNT_DETACH))
	b.fails("marker")
	has(t, "../etc/y", "2", a)
}

func TestOddNamesAndSpecialFiles(t *testing.T) {
	_, a, b := pair(t)
	for _, name := range []string{"latin1-\xe4/\xff", "e\u0301", "\u00e9", "line\nbreak", "100%25", "back\\slash", "A", "a"} {
		a.write(name, name)
	}
	long := strings.Repeat("n", 255)
	must(t, os.WriteFile(a.path(long), nil, 0o644))
	want := a.contents()
	socket, err := net.Listen("unix", a.path("socket"))
	must(t, err)
	defer socket.Close()
	must(t, syscall.Mkfifo(a.path("pipe"), 0o644))
	a.sendTo(b)
	allHave(t, want, b)
	must(t, errors.Join(os.Remove(a.path(long)), os.RemoveAll(a.path("latin1-\xe4"))))
	a.sendTo(b)
	if len(b.kept("", long)) != 1 || len(b.kept("", "latin1-\xe4/\xff")) != 1 || a.report().Problem != "" {
		t.Errorf("a version is missing, or a reports a problem: %q", a.report().Problem)
	}
}

func TestSyncthingsOwnNamesAreSynced(t *testing.T) {
	_, a, b := pair(t)
	for _, name := range []string{"~syncthing~x", "d/.syncthing.x.tmp", ".stignore", ".stversions/x", "d/.stfolder"} {
		a.write(name, name)
	}
	want := a.contents()
	a.write(".syncthing.ignored", "matches a pattern")
	a.sendTo(b)
	if got := b.contents(); !maps.Equal(got, want) {
		t.Errorf("b has %v", got)
	}
}

// The index holds the years 1678 to 2262. tmpfs holds all years, and ext4 none before 1901.
func TestATimeThatAStandbyCannotStoreIsSetOnce(t *testing.T) {
	for _, year := range []int{1800, 2400} {
		t.Run(fmt.Sprint(year), func(t *testing.T) {
			st, s := newTestNodes(t, "a", "b")
			a, b := s[0], s[1]
			dir, err := os.MkdirTemp("/dev/shm", "filesync")
			must(t, err)
			t.Cleanup(func() { os.RemoveAll(dir) })
			a.opts.Folders[0].Path = dir
			a.write("x", "1")
			at := syscall.Timespec{Sec: time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC).Unix()}
			must(t, syscall.UtimesNano(a.path("x"), []syscall.Timespec{at, at}))
			st.activate("a", 1)
			a.run()
			b.run()
			a.sendTo(b)
			var first, later syscall.Stat_t
			must(t, syscall.Stat(b.path("x"), &first))
			b.sendTo()
			time.Sleep(300 * time.Millisecond)
			must(t, syscall.Stat(b.path("x"), &later))
			if later.Ctim != first.Ctim || b.report().Complete != cluster.Yes {
				t.Errorf("b keeps changing the file, and reports %+v", b.report())
			}
			if (later.Mtim.Sec > 0) != (at.Sec > 0) {
				t.Errorf("b has the time %v", time.Unix(later.Mtim.Unix()))
			}
		})
	}
}

func TestFilesAndDirectoriesTradePlaces(t *testing.T) {
	_, a, b := pair(t)
	a.write("one/deep/x", "1")
	a.write("two", "2")
	a.writeMany("many", 50)
	a.sendTo(b)
	must(t, os.WriteFile(b.path("one/cache.ignored"), []byte("only on b"), 0o644))
	for _, move := range [][2]string{{"one", "three"}, {"two", "one"}, {"three", "two"}, {"many", "renamed"}} {
		must(t, os.Rename(a.path(move[0]), a.path(move[1])))
	}
	a.sendTo(b)
	a.write("two/deep/y", "the moved directory is still watched")
	aside, _ := filepath.Glob(b.path(asideMark + "*/cache.ignored"))
	if len(aside) != 1 {
		t.Fatal("an ignored file was deleted with its directory")
	}
	must(t, os.RemoveAll(filepath.Dir(aside[0])))
	allHave(t, a.contents(), b)
}

func TestASparseFileOf10GB(t *testing.T) {
	const size = 10 << 30
	_, a, b := pair(t)
	marks := map[int64]string{0: "first", 5<<30 - 2: "across two blocks", size - 4: "last"}
	file, err := os.Create(a.path("disk.ignored"))
	must(t, err)
	for offset, text := range marks {
		_, err := file.WriteAt([]byte(text), offset)
		must(t, err)
	}
	must(t, errors.Join(file.Close(), os.Rename(file.Name(), a.path("disk"))))
	a.sendTo(b)
	file, err = os.Open(b.path("disk"))
	must(t, err)
	defer file.Close()
	for offset, text := range marks {
		got := make([]byte, len(text))
		if _, err := file.ReadAt(got, offset); err != nil || string(got) != text {
			t.Errorf("at %d: %q, %v", offset, got, err)
		}
	}
	must(t, os.Remove(a.path("disk")))
	a.sendTo(b)
	kept, err := b.engine.folders[0].versions.List(func(string) bool { return true })
	if err != nil || len(kept) != 1 || kept[0].Size != size || kept[0].Allocated > size/100 {
		t.Errorf("the copy and its kept version must be whole and sparse: %+v, %v", kept, err)
	}
}

// Such a file costs the application nothing, but the list of its blocks would not fit in memory.
func TestAHugeSparseFileIsRefused(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	mount(t, a.path("."), 0, "size=1m") // ext4 has no such files
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("huge", "old")
	a.sendTo(b)
	must(t, os.Truncate(a.path("huge"), 1<<62))
	eventually(t, "a has a problem", func() bool { return strings.HasSuffix(a.report().Problem, "file too large") })
	if a.wait(time.Second, b) == nil {
		t.Error("a wait has skipped the file")
	}
	a.write("small", "arrives")
	allHave(t, map[string]string{"huge": "old", "small": "arrives"}, b)
	must(t, os.Remove(a.path("huge")))
	eventually(t, "the problem has ended", func() bool { return a.report().Problem == "" })
	allHave(t, a.contents(), b)
}

func TestAMassRemovalIsHeld(t *testing.T) {
	st, a, b := pair(t)
	a.writeMany("uploads", 120)
	a.sendTo(b)
	want := a.contents()
	removeAll := func() {
		t.Helper()
		must(t, os.Rename(a.path("uploads"), filepath.Join(t.TempDir(), "trash")))
		a.sendTo(b)
		if !maps.Equal(b.contents(), want) || len(a.report().Warnings) != 1 {
			t.Fatalf("the removal is not held: %+v", a.report())
		}
	}
	decide := func(confirm bool) {
		t.Helper()
		if n, err := a.engine.DecideRemoval(t.Context(), "/data", confirm); n != 120 || err != nil {
			t.Fatalf("decided on %d files: %v", n, err)
		}
	}
	removeAll() // by mistake
	st.recorded(t, "understudy files refuse /data")
	st.recorded(t, `Of those, 100 were in "/data/uploads/0"`)
	a.stop()
	a.run()
	inSync(t, 1, a, b)
	decide(false)
	allHave(t, want, a, b)

	removeAll() // and nobody decides before a failover
	st.activate("b", 2)
	allHave(t, want, a, b)
	st.activate("a", 3)
	inSync(t, 3, a, b)

	removeAll() // on purpose
	decide(true)
	allHave(t, nil, a, b)
}

func TestTheFolderItselfIsRemoved(t *testing.T) {
	_, a, b := pair(t)
	a.writeMany("uploads", 50)
	a.sendTo(b)
	want := a.contents()
	must(t, os.RemoveAll(a.path(".")))
	a.fails("cp -nT /dev/null " + a.path(".stfolder/data"))
	must(t, os.MkdirAll(a.path(".stfolder"), 0o755))
	must(t, os.WriteFile(a.path(".stfolder/data"), nil, 0o644))
	allHave(t, want, a, b)
}

func TestOwnersAreReplicatedAndSetuidIsNot(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := pair(t)
	a.write("dir/x", "1")
	a.sendTo(b)
	for _, name := range []string{".", "dir", "dir/x"} {
		must(t, errors.Join(os.Chown(a.path(name), 65534, 54321), os.Chmod(a.path(name), os.ModeSetuid|os.ModeSticky|0o750)))
		a.sendTo(b)
		var s syscall.Stat_t
		if err := syscall.Stat(b.path(name), &s); err != nil || s.Uid != 65534 || s.Gid != 54321 || s.Mode&0o7777 != 0o1750 {
			t.Errorf("%s: %+v, %v", name, s, err)
		}
	}
}

// The application's user on a standby lays links where files are about to be written.
func TestSymbolicLinksAreNeverFollowed(t *testing.T) {
	_, a, b := pair(t)
	outside := t.TempDir()
	victim := filepath.Join(outside, "key")
	must(t, os.WriteFile(victim, []byte("root's"), 0o600))
	a.write("dir/key", "old")
	a.write("file", "attack")
	a.sendTo(b)
	b.stop()
	must(t, os.RemoveAll(b.path("dir")))
	must(t, errors.Join(os.Symlink(outside, b.path("dir")), os.Symlink(victim, b.path("renamed")), os.Symlink(victim, b.path(".syncthing.renamed.tmp"))))
	a.write("dir/key", "attack")
	must(t, os.Rename(a.path("file"), a.path("renamed")))
	b.run()
	a.sendTo(b)
	if describe(victim) != "root's" || describe(b.path("dir")) != "(directory)" || b.read("renamed") != "attack" {
		t.Errorf("the file outside holds %q, the folder %v", describe(victim), b.contents())
	}
	must(t, errors.Join(os.Rename(b.path("."), outside+"/folder"), os.Symlink(outside+"/folder", b.path("."))))
	b.fails("symbolic links are not followed")
}

// The runner was taken over: it claims to be a manager and to have been active.
func TestNothingIsTakenFromARunner(t *testing.T) {
	st, s := newTestNodes(t, "a", "b", "runner")
	a, b, runner := s[0], s[1], s[2]
	runner.opts.Term = func() cluster.Term { return cluster.Term{Serving: true} }
	st.activate("a", 1)
	for _, x := range s {
		x.run()
	}
	a.write("x", "right")
	a.sendTo(b, runner)
	runner.write("x", "attack")
	runner.write("new", "attack")
	for _, target := range []*testNode{a, b} { // b is attacked while nobody is active
		eventually(t, "the offer arrives", func() bool { return target.engine.comparePeers()["runner"].here.Files == 2 })
		if runner.wait(time.Second, target) == nil || !maps.Equal(target.contents(), map[string]string{"x": "right"}) {
			t.Errorf("%s has %v", target.name, target.contents())
		}
		target.stop()
	}
}

func TestAnOldCopyOfTheFolderRevertsNothing(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "old")
	must(t, os.CopyFS(a.path("../copy"), os.DirFS(a.path("."))))
	a.write("x", "new")
	a.write("later", "upload")
	a.sendTo(b)
	want := a.contents()
	a.stop()
	must(t, errors.Join(os.Rename(a.path("."), a.path("../unmounted")), os.Rename(a.path("../copy"), a.path("."))))
	a.run()
	st.recorded(t, "was replaced")
	allHave(t, want, a, b)
}

func TestAMountInsideAFolderIsRefused(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := pair(t)
	a.write("disk/x", "1")
	a.sendTo(b)
	a.stop()
	mount(t, a.path("disk"), 0, "")
	a.run()
	if err := a.wait(time.Minute, b); !errors.Is(err, errOtherFileSystem) || b.read("disk/x") != "1" {
		t.Errorf("b has %v after: %v", b.contents(), err)
	}
}
