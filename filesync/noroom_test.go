package filesync

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/filesync/versions"
)

// limitVersions leaves a node room only for the versions of small files.
func (s *testNode) limitVersions(t *testing.T) {
	t.Helper()
	mount(t, filepath.Join(s.opts.StateDir, "versions"), 0, "size=1m")
}

func TestALargeFileNeedsNoRoomForItsVersion(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, a, b := pair(t)
	b.limitVersions(t)
	large := strings.Repeat("x", largeFile)
	a.write("removed", large)
	a.write("replaced", large)
	a.write("stays", strings.Repeat("s", 2<<20))
	a.sendTo(b)
	must(t, os.Remove(a.path("removed")))
	a.write("replaced", "new")
	allHave(t, a.contents(), b)
	a.sendTo(b)
	st.recorded(t, "b had no room to keep a version of")
	if got := b.kept(versions.Touched, "replaced"); !slices.Equal(got, []string{""}) {
		t.Errorf("a restore cannot tell that the file existed: %d records", len(got))
	}

	must(t, os.Remove(a.path("stays"))) // the disk is too full even for a small file
	b.write("local", large)             // no other node has it
	b.fails("cannot write 2 files")
	if b.read("stays") == "-" || b.read("local") != large {
		t.Error("b has removed a file that needs a version")
	}
}

// The result can only arrive after the parts are gone, so their versions are the only copy.
func TestPartsNeedVersionsIfTheResultReplacesTheirDirectory(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := pair(t)
	b.limitVersions(t)
	part := strings.Repeat("x", largeFile)
	a.write("up/part", part)
	a.sendTo(b)
	a.write("tmp.ignored", part+"end")
	// In one step: a removal that is scanned before the result exists is an ordinary one.
	must(t, unix.Renameat2(unix.AT_FDCWD, a.path("tmp.ignored"), unix.AT_FDCWD, a.path("up"), unix.RENAME_EXCHANGE))
	must(t, os.RemoveAll(a.path("tmp.ignored")))
	b.fails("no space left")
	if b.read("up/part") != part {
		t.Fatal("b has removed the part without a version")
	}
	must(t, os.Remove(b.path("up/part"))) // as the guide advises
	allHave(t, a.contents(), b)
}

// The node may have served a minority whose database is kept, and refers to the file.
func TestAFormerActiveNodeNeedsRoomForEveryVersion(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	a.opts.LateWrites = time.Hour
	a.limitVersions(t)
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("x", strings.Repeat("x", largeFile))
	a.sendTo(b)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	must(t, os.Remove(b.path("x")))
	a.fails("no space left")
	if a.read("x") == "-" {
		t.Error("a has removed the file")
	}
}

// PostgreSQL and Consul may share the disk, and a promotion creates files.
func TestInodesStayInReserve(t *testing.T) {
	if !isRoot(t) {
		return
	}
	const inodes, names = 1000, 30
	for what, create := range map[string]func(string) error{
		"empty files": func(name string) error { return os.WriteFile(name, nil, 0o644) },
		"directories": func(name string) error { return os.Mkdir(name, 0o755) },
		"links":       func(name string) error { return os.Symlink("target", name) },
		"versions":    func(name string) error { return os.Remove(filepath.Join(name+".old", "x")) },
	} {
		t.Run(what, func(t *testing.T) {
			st, s := newTestNodes(t, "a", "b")
			a, b := s[0], s[1]
			a.opts.Folders[0].AllowMassRemoval = true
			disk := b.path(".")
			if what == "versions" {
				disk = filepath.Join(b.opts.StateDir, "versions", "data")
			}
			mount(t, disk, 0, fmt.Sprint("nr_inodes=", inodes))
			st.activate("a", 1)
			a.run()
			b.run()
			for i := range names {
				a.write(fmt.Sprint(i, ".old/x"), "1")
			}
			a.sendTo(b)
			free := func() uint64 {
				var fs syscall.Statfs_t
				must(t, syscall.Statfs(disk, &fs))
				return fs.Ffree
			}
			for i := 0; free() >= inodes/100; i++ {
				must(t, os.WriteFile(filepath.Join(disk, fmt.Sprint(i, ".ignored")), nil, 0o644))
			}
			before := free()
			for i := range names {
				must(t, create(a.path(fmt.Sprint(i))))
			}
			b.fails("no space left")
			if r := b.report(); r.Broken || !strings.Contains(r.Problem, "inodes") {
				t.Errorf("broken: %v, problem: %s", r.Broken, r.Problem)
			}
			b.stop()
			if free() < before {
				t.Errorf("%d of %d inodes are left", free(), before)
			}
		})
	}
}

// The election needs this report when the active node is gone.
func TestAFullStandbyReportsNoRoomWhileAPeerHasTheFile(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, s := newTestNodes(t, "a", "b", "c")
	a, b, c := s[0], s[1], s[2]
	mount(t, b.path("."), 0, "size=1m")
	st.activate("a", 1)
	a.run()
	b.run()
	c.run()
	a.write("x", strings.Repeat("x", 2<<20))
	a.sendTo(c)
	b.fails("no space left")
	eventually(t, "b knows that c has the file", func() bool {
		p := b.engine.comparePeers()["c"]
		return p.ready && p.here.Changes == 1
	})
	a.stop()
	for end := time.Now().Add(time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if !b.report().NoRoom || c.report().NoRoom {
			t.Fatalf("b reports %+v, and c %+v", b.report(), c.report())
		}
	}
	c.stop()
	eventually(t, "b has nothing left to fetch", func() bool { return !b.report().NoRoom })
}

// Many applications create a directory for each upload, and each takes a block.
func TestDirectoriesLeaveTheReserveFree(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	disk := b.path(".")
	mountExt4(t, b.path("../image"), disk)
	st.activate("a", 1)
	a.run()
	b.run()
	a.sendTo(b)
	space := func() (free, reserve int64) {
		var fs syscall.Statfs_t
		must(t, syscall.Statfs(disk, &fs))
		return int64(fs.Bavail) * fs.Bsize, int64(fs.Blocks) * fs.Bsize / 100
	}
	free, reserve := space()
	mustRun(t, "fallocate", "-l", fmt.Sprint(free-reserve*9/10), b.path("database.ignored"))
	before, _ := space()
	for i := range 300 {
		must(t, os.Mkdir(a.path(fmt.Sprint(i)), 0o755))
	}
	eventually(t, "b has tried every directory", func() bool {
		return strings.Contains(b.report().Problem, "cannot write 300 files") || len(b.contents()) > 300
	})
	if after, _ := space(); after < before {
		t.Fatalf("of the reserve of %d bytes, %d are left", reserve, after)
	}
	must(t, os.Remove(b.path("database.ignored")))
	a.sendTo(b)
}

// Another folder, or a version, can take the room after a fetch has checked it.
func TestAFetchUnderWayLeavesTheReserveFree(t *testing.T) {
	if !isRoot(t) {
		return
	}
	const size = 128 << 10 // one block, because parallel ones can pass the check together
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	mount(t, b.path("."), 0, "size=8m")
	st.activate("a", 1)
	a.run()
	b.run()
	a.sendTo(b)
	serving := a.engine.network.all()["b"].link.Load().serving["data"]
	for range serveParallel {
		serving <- struct{}{}
	}
	a.write("x", strings.Repeat("x", size))
	eventually(t, "b fetches", func() bool { return len(b.contents()) > 0 })
	var fs syscall.Statfs_t
	must(t, syscall.Statfs(b.path("."), &fs))
	must(t, os.WriteFile(b.path("other.ignored"), make([]byte, int64(fs.Bavail)*fs.Bsize-size), 0o644))
	for range serveParallel {
		<-serving
	}
	eventually(t, "the fetch ends", func() bool { return b.report().NoRoom || b.read("x") != "-" })
	if b.read("x") != "-" {
		t.Error("b has filled its disk")
	}
}
