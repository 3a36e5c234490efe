package filesync

import (
	"errors"
	"os"
	"testing"
)

// x and y are one file on the former active node, and two files on its successor.
func TestModeDoesNotSpreadThroughHardLinks(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "1")
	must(t, os.Link(a.path("x"), a.path("y")))
	a.sendTo(b)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	must(t, os.Chmod(b.path("x"), 0o600))
	b.sendTo(a)
	x, errX := os.Stat(a.path("x"))
	y, errY := os.Stat(a.path("y"))
	must(t, errors.Join(errX, errY))
	if x.Mode() != 0o600 || y.Mode() != 0o644 || os.SameFile(x, y) || a.read("x") != "1" {
		t.Errorf("x is %v and holds %q, y is %v", x.Mode(), a.read("x"), y.Mode())
	}
	if kept := a.kept("", "x"); len(kept) > 0 {
		t.Errorf("the data is the same, but a has kept %q", kept)
	}
}

// The removal of one name changes the ctime of the others, which voids their steps.
func TestEachHardLinkIsKeptOnce(t *testing.T) {
	st, a, b := pair(t)
	names := []string{"1", "2", "3", "4", "5"}
	a.write("x", "data")
	for _, name := range names {
		must(t, os.Link(a.path("x"), a.path(name)))
	}
	a.sendTo(b)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	a.stop()
	for _, name := range names {
		must(t, os.Remove(b.path(name)))
	}
	b.sendTo()
	a.run()
	b.sendTo(a)
	for _, name := range names {
		if kept := a.kept("", name); len(kept) != 1 {
			t.Errorf("a has kept %d versions of %s, want 1", len(kept), name)
		}
	}
}
