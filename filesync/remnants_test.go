package filesync

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/filesync/tree"
)

// ignoring starts the active node a and its standby b with these patterns.
func ignoring(t *testing.T, patterns ...string) (st *store, a, b *testNode) {
	st, nodes := newTestNodes(t, "a", "b")
	st.activate("a", 1)
	for _, n := range nodes {
		n.opts.Folders[0].Ignore = append(patterns, "*.ignored")
		n.run()
	}
	nodes[0].sendTo(nodes[1])
	return st, nodes[0], nodes[1]
}

// stillHas checks a file now. has would wait for it.
func (s *testNode) stillHas(name, text string) {
	s.t.Helper()
	if got := s.read(name); got != text {
		s.t.Fatalf("%s has %s = %q, want %q", s.name, name, got, text)
	}
}

// After a pattern with "!", the directories that a later pattern matches are synced.
func TestAStandbyKeepsIgnoredFilesInDirectoriesOfItsOwn(t *testing.T) {
	st, a, b := ignoring(t, "!/anna/Maildir", "*")
	a.write("anna/Maildir/1", "mail")
	a.write("admin/.profile", "of a")
	a.sendTo(b)
	b.stop()
	b.write("admin/.ssh/authorized_keys", "key")
	b.write("bob/thesis/1.tex", "the only copy")
	b.run()
	inSync(t, 1, b)
	a.sendTo(b)
	b.stillHas("admin/.ssh/authorized_keys", "key")
	b.stillHas("bob/thesis/1.tex", "the only copy")

	st.activate("b", 2)
	inSync(t, 2, a, b)
	b.sendTo(a)
	if got := a.contents(); got["bob/thesis"] != "(directory)" || a.read("bob/thesis/1.tex") != "-" {
		t.Errorf("a should have the directories of b without their ignored files, and has %v", got)
	}
}

func TestARemovedDirectoryStaysWithItsIgnoredFiles(t *testing.T) {
	st, a, b := ignoring(t)
	a.write("logs/app/synced", "1")
	a.sendTo(b)
	b.write("logs/app/log.ignored", "of b")
	remove := func() {
		t.Helper()
		must(t, os.RemoveAll(a.path("logs")))
		a.sendTo(b)
		b.sendTo()
		inSync(t, 1, b)
		b.stillHas("logs/app/synced", "-")
		b.stillHas("logs/app/log.ignored", "of b")
	}
	remove()

	must(t, os.Mkdir(a.path("logs"), 0o700))
	a.write("logs/app/synced", "2")
	a.sendTo(b)
	b.stillHas("logs/app/synced", "2")
	if info, err := os.Stat(b.path("logs")); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("the directory that returned lacks its new mode: %v, %v", info, err)
	}
	remove()

	b.write("logs/app/stranger", "reverted")
	has(t, "logs/app/stranger", "-", b)
	inSync(t, 1, b)
	b.stillHas("logs/app/log.ignored", "of b")

	st.activate("b", 2)
	inSync(t, 2, a, b)
	b.write("logs/app/synced", "3")
	has(t, "logs/app/synced", "3", a)
}

func TestAFileMovesADirectoryWithIgnoredFilesAside(t *testing.T) {
	st, a, b := ignoring(t)
	b.stop()
	b.write("current/cache/x.ignored", "of b")
	b.run()
	must(t, os.Symlink("release", a.path("current")))
	a.sendTo(b)
	inSync(t, 1, b)
	aside, _ := filepath.Glob(b.path(asideMark + "*/cache/x.ignored"))
	if got := describe(b.path("current")); got != "-> release" || len(aside) != 1 {
		t.Fatalf("b has %v", b.contents())
	}
	st.recorded(t, `b renamed the directory "/data/current"`)
}

func TestAnIgnoredMountSurvivesTheRenameOfItsParent(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := ignoring(t, "archive")
	a.write("anna/doc", "1")
	a.sendTo(b)
	must(t, os.Mkdir(b.path("anna/archive"), 0o755))
	must(t, syscall.Mount("tmpfs", b.path("anna/archive"), "tmpfs", 0, ""))
	defer func() { must(t, syscall.Unmount(b.path("anna/archive"), syscall.MNT_DETACH)) }()
	b.write("anna/archive/2025", "on the share")
	must(t, os.Rename(a.path("anna"), a.path("anna2")))
	has(t, "anna2/doc", "1", b)
	eventually(t, "b has followed, or lost the file", func() bool {
		return b.read("anna/archive/2025") == "-" || !b.engine.folders[0].entry("anna").IsDir()
	})
	b.stillHas("anna/archive/2025", "on the share")
	a.sendTo(b)
	inSync(t, 1, b)
}

// Even root cannot stat another user's FUSE mount, or one whose server is gone or does not answer.
func TestAnIgnoredMountNeedNotWork(t *testing.T) {
	if !isRoot(t) {
		return
	}
	for _, fault := range []string{"private", "dead", "hung"} {
		t.Run(fault, func(t *testing.T) {
			_, a, b := ignoring(t, "/share")
			server := a.mountHung("share", map[string]int{"private": 1234}[fault])
			if fault == "dead" {
				server.Close()
			}
			a.stop()
			a.run()
			a.write("upload", "data")
			must(t, a.waitForUpload())
			b.stillHas("upload", "data")
		})
	}
}

// mountHung mounts a file system that never answers. If its user enters it, that call hangs until
// the server is closed or the test ends. Other users are refused.
func (s *testNode) mountHung(name string, user int) (server *os.File) {
	server, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	must(s.t, err)
	options := fmt.Sprintf("fd=%d,rootmode=40000,user_id=%d,group_id=0", server.Fd(), user)
	must(s.t, os.MkdirAll(s.path(name), 0o755))
	must(s.t, syscall.Mount(name, s.path(name), "fuse", 0, options))
	s.t.Cleanup(func() { must(s.t, syscall.Unmount(s.path(name), syscall.MNT_DETACH)) })
	context.AfterFunc(s.t.Context(), func() { server.Close() }) // before the engines stop
	return server
}

// A directory was synced before it became an ignored mount. The indexes still know names in it.
func TestFormerNamesLeadIntoNoIgnoredMount(t *testing.T) {
	if !isRoot(t) {
		return
	}
	for _, state := range []string{"deleted", "present"} {
		t.Run(state, func(t *testing.T) {
			_, a, b := ignoring(t)
			a.write("share/2025/doc", "1")
			a.sendTo(b)
			if b.stop(); state == "deleted" {
				must(t, os.RemoveAll(a.path("share/2025")))
				a.sendTo()
			}
			a.stop()
			for _, n := range []*testNode{a, b} {
				n.opts.Folders[0].Ignore = []string{"*.ignored", "/share"}
			}
			if state == "deleted" { // b forgets its names first, so only the deletions can lead there
				b.run()
				b.sendTo()
				b.stop()
			}
			b.mountHung("share", 0)
			a.run()
			b.run()
			a.write("upload", "data")
			must(t, a.wait(time.Minute, b))
			a.write("upload", "later")
			must(t, a.wait(time.Minute, b))
		})
	}
}

// A temporary file stays behind if its directory is renamed, or its disk fails, while it is
// written.
func TestALostTemporaryFileDoesNotKeepItsDirectory(t *testing.T) {
	_, a, b := ignoring(t)
	a.write("dir/synced", "1")
	a.sendTo(b)
	must(t, os.WriteFile(b.path(b.engine.folders[0].tempName("dir/synced")), nil, 0o600))
	must(t, os.RemoveAll(a.path("dir")))
	must(t, a.wait(time.Minute, b))
	allHave(t, a.contents(), b)
}

// These are the steps of "Change the ignore patterns" in the guide.
func TestIgnorePatternsChangeAfterAFailover(t *testing.T) {
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	st.activate("a", 1)
	for _, n := range s {
		n.opts.Folders[0].Ignore = []string{"*.ignored", "*.lock"}
		n.run()
	}
	inSync(t, 1, a, b)
	a.write("yarn.lock", "data")
	a.write("missed.lock", "only copy")
	a.write("log", "ignored later")
	a.sendTo(b)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	eventually(t, "a closes its term", func() bool {
		session, _ := a.engine.folders[0].state()
		return session.terms.phase(st.term("a")) == termClosed
	})

	b.write("yarn.lock", a.read("yarn.lock"))
	for _, n := range s {
		n.stop()
		n.opts.Folders[0].Ignore = []string{"*.ignored", "log"}
		n.run()
		n.sendTo()
	}
	b.sendTo(a)
	allHave(t, map[string]string{"yarn.lock": "data", "log": "ignored later"}, a, b)
	inSync(t, 2, a, b)
	if got := a.kept("local", "missed.lock"); len(got) != 1 || got[0] != "only copy" {
		t.Errorf("a kept %q", got)
	}
}

// A standby asks on each level of a new tree whether that directory is a remnant. If the answer
// opened every name below it from the top, the work would grow with the cube of the depth.
func TestTheSearchForARemnantDescendsOnlyOnce(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	session, _ := b.engine.folders[0].state()
	outside, deepest := t.TempDir(), "d"+strings.Repeat("/d", maxDepth-1)
	must(t, os.MkdirAll(filepath.Join(outside, deepest), 0o755))
	root, err := tree.Open(outside)
	must(t, err)
	defer root.Close()
	search := processorTime(t, func() { session.holdsOnlyIgnored(root, "d") })
	fromTop := processorTime(t, func() {
		for name := deepest; name != "."; name = filepath.Dir(name) {
			_, err := root.Stat(name)
			must(t, err)
		}
	})
	if search > fromTop {
		t.Errorf("the search took %s, and opening each name from the top only %s", search, fromTop)
	}
}

// processorTime measures do. Unlike the clock, it does not count what other tests do meanwhile.
func processorTime(t *testing.T, do func()) time.Duration {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var before, after unix.Timespec
	must(t, unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &before))
	do()
	must(t, unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &after))
	return time.Duration(after.Nano() - before.Nano())
}
