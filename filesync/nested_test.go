package filesync

import (
	"os"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/folders"
)

// relist restarts the node with another folder in place of its own, and waits for the first scan.
func (s *testNode) relist(f Folder) {
	s.t.Helper()
	s.stop()
	s.opts.Folders = []Folder{f}
	s.run()
	s.sendTo()
}

// inner returns a folder that lies in the node's present one.
func (s *testNode) inner(dir string) Folder {
	f := s.opts.Folders[0]
	f.Name, f.Path = f.Name+cluster.FilePath("/"+dir), s.path(dir)
	id, err := folders.ID("/", string(f.Name))
	must(s.t, err)
	f.ID = id
	return f
}

func TestAFolderIsNewAfterItsParentWasSynced(t *testing.T) {
	for name, deleteMarker := range map[string]bool{"marker overwritten": false, "marker deleted": true} {
		t.Run(name, func(t *testing.T) {
			st, nodes := newTestNodes(t, "a", "b")
			a, b := nodes[0], nodes[1]
			parentA, parentB, innerA, innerB := a.opts.Folders[0], b.opts.Folders[0], a.inner("up"), b.inner("up")
			a.opts.Folders, b.opts.Folders = []Folder{innerA}, []Folder{innerB}
			st.activate("a", 1)
			a.run()
			b.run()
			for _, name := range []string{"edited", "removed", "same"} {
				a.write(name, "first")
			}
			a.sendTo(b)

			b.relist(parentB)
			a.relist(parentA)
			a.sendTo(b)
			st.activate("b", 2)
			inSync(t, 2, a, b)
			eventually(t, "a has closed its term", func() bool {
				s, _ := a.engine.folders[0].state()
				return s.terms.get().Closed == "1"
			})
			b.write("up/edited", "second")
			b.write("up/added", "second")
			if deleteMarker {
				must(t, os.RemoveAll(b.path("up/.stfolder")))
			}
			b.sendTo(a)

			a.relist(innerA) // it misses the next changes
			b.write("up/edited", "third")
			must(t, os.Remove(b.path("up/removed")))
			b.relist(innerB)
			b.sendTo(a)
			allHave(t, map[string]string{"edited": "third", "added": "second", "same": "first"}, a, b)
		})
	}
}

// A typo in understudy.yaml must not cost a folder its index, and neither must a forged marker.
func TestAnUnlistedFolderKeepsItsIndex(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	right, wrong := a.inner("up"), a.inner("upp")
	a.opts.Folders, b.opts.Folders = []Folder{right}, []Folder{b.inner("up")}
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("removed", "text")
	a.write("same", "text")
	a.sendTo(b)

	a.relist(wrong)
	a.write("d/"+folders.Marker(right.ID), "forged")
	a.relist(wrong)
	must(t, os.Remove(right.Path+"/removed"))
	a.relist(right)
	allHave(t, map[string]string{"same": "text"}, b, a)
}

// startInner syncs the folder "up" from a to b. It returns the parents, which are not listed.
func startInner(t *testing.T) (st *store, a, b *testNode, parentA, parentB Folder) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b = nodes[0], nodes[1]
	parentA, parentB = a.opts.Folders[0], b.opts.Folders[0]
	a.opts.Folders, b.opts.Folders = []Folder{a.inner("up")}, []Folder{b.inner("up")}
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("edited", "first")
	a.write("removed", "first")
	a.sendTo(b)
	return st, a, b, parentA, parentB
}

func TestAParentOnOneNodeOnlyCostsNoIndex(t *testing.T) {
	st, a, b, _, parent := startInner(t)
	inner := b.opts.Folders[0]
	b.relist(parent)
	a.write("edited", "second")
	must(t, os.Remove(a.path("removed")))
	a.sendTo()
	a.stop()
	st.activate("b", 2)
	b.relist(inner)
	a.run()
	allHave(t, map[string]string{"edited": "second"}, b, a)
}

func TestAParentOnOneNodeOnlyAcceptsNoEmptyDisk(t *testing.T) {
	_, a, _, parent, _ := startInner(t)
	inner := a.opts.Folders[0]
	a.relist(parent)
	a.stop()
	must(t, os.Rename(inner.Path, inner.Path+".unmounted"))
	a.opts.Folders = []Folder{inner}
	a.run()
	a.fails("is missing")
}

func TestAParentReopensNoTerm(t *testing.T) {
	st, a, b, parentA, parentB := startInner(t)
	innerA, innerB := a.opts.Folders[0], b.opts.Folders[0]
	st.activate("b", 2)
	eventually(t, "a has closed its term", func() bool {
		s, _ := a.engine.folders[0].state()
		return s.terms.get().Closed == "1"
	})
	a.opts.LateWrites = time.Hour // the parent is not listed for that long
	a.relist(parentA)
	b.relist(parentB)
	b.sendTo(a)
	a.relist(innerA)
	b.write("up/edited", "second")
	must(t, os.Remove(b.path("up/removed")))
	b.relist(innerB)
	b.sendTo(a)
	allHave(t, map[string]string{"edited": "second"}, a, b)
}
