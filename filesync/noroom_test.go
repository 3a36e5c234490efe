package filesync

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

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
