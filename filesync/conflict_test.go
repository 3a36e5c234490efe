package filesync

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
)

// A host dies with unsent lines of a log. Its successor writes faster than it can hash the file.
func TestAConflictEndsWhileTheFileIsWritten(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	st.activate("a", 1)
	a.run()
	b.run()
	lines := strings.Repeat("shared\n", 1<<20)
	a.write("app.log", lines)
	a.sendTo(b)
	a.stop()
	a.write("app.log", lines+"a")
	st.activate("b", 2)
	inSync(t, 2, b)

	log, err := os.OpenFile(b.path("app.log"), os.O_APPEND|os.O_WRONLY, 0)
	must(t, err)
	var writer sync.WaitGroup
	defer writer.Wait()
	defer log.Close()
	writer.Go(func() {
		for err := error(nil); err == nil; time.Sleep(time.Millisecond) {
			_, err = log.WriteString("b")
		}
	})
	a.run()
	eventually(t, "a has the lines of b", func() bool { return strings.HasSuffix(a.read("app.log"), "b") })
}

// An operator prefers the conflict copy, and a failover follows before that is sent. The same
// content then loses again, and its copy needs the name that the operator has freed or reused.
func TestAContentThatLosesTwiceGetsANewConflictCopy(t *testing.T) {
	for name, flags := range map[string]uint{"moved": 0, "swapped": unix.RENAME_EXCHANGE} {
		t.Run(name, func(t *testing.T) {
			st, nodes := newTestNodes(t, "a", "b")
			a, b := nodes[0], nodes[1]
			serveAlone := func(n *testNode, epoch cluster.Epoch, text string) {
				st.activate(n.name, epoch)
				n.run()
				inSync(t, epoch, n)
				n.write("doc", text)
				n.sendTo()
			}
			serveAlone(a, 1, "preferred")
			a.stop()
			serveAlone(b, 2, "second")
			a.run()
			has(t, "doc", "second", a)
			b.sendTo(a)
			a.stop()
			copied := b.path(filepath.Base(string(b.engine.Conflicts()[0].Path)))
			must(t, unix.Renameat2(unix.AT_FDCWD, copied, unix.AT_FDCWD, b.path("doc"), flags))
			b.sendTo()
			b.stop()
			serveAlone(a, 3, "third")
			b.run()
			has(t, "doc", "third", b)
			a.sendTo(b)
			for _, n := range nodes {
				if got := n.contents(); !slices.Contains(slices.Collect(maps.Values(got)), "preferred") {
					t.Errorf("%s has only %v", n.name, got)
				}
			}
		})
	}
}

// A host dies with an unsent change, and its successor removes the file's directory. The mode of
// that directory was all that protected the file.
func TestAConflictCopyOutsideItsClosedDirectoryIsClosed(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	st.activate("a", 1)
	a.run()
	b.run()
	dirs := map[string]os.FileMode{"closed": 0o750, "open": 0o755}
	for dir, mode := range dirs {
		a.write(dir+"/sub/"+dir, "old")
		must(t, errors.Join(os.Chmod(a.path(dir), mode), os.Chmod(a.path(dir+"/sub"), 0o755), os.Chmod(a.path(dir+"/sub/"+dir), 0o644)))
	}
	a.sendTo(b)
	a.stop()
	for dir := range dirs {
		must(t, os.WriteFile(a.path(dir+"/sub/"+dir), []byte("unsent"), 0))
	}
	st.activate("b", 2)
	inSync(t, 2, b)
	must(t, errors.Join(os.RemoveAll(b.path("closed")), os.RemoveAll(b.path("open"))))
	b.sendTo()

	a.run()
	eventually(t, "b has both copies", func() bool { return len(b.engine.Conflicts()) == 2 })
	b.sendTo(a)
	for i, want := range []os.FileMode{0o600, 0o644} {
		name := strings.TrimPrefix(string(b.engine.Conflicts()[i].Path), "/data/")
		for _, n := range nodes {
			info, err := os.Stat(n.path(name))
			must(t, err)
			if info.Mode() != want {
				t.Errorf("%s has the mode %v on %s, want %v", name, info.Mode(), n.name, want)
			}
		}
	}
}
