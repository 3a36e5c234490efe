package filesync

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// handOver makes a node active the way a hand-over does, as seen by that node.
func (s *store) handOver(to *testNode, epoch cluster.Epoch) {
	var announced cluster.View
	s.change(func(v *cluster.View) {
		v.Leader.HandingOver = true
		announced = *v
	})
	to.engine.SetView(announced) // a watch may skip this view
	s.activate(to.name, epoch)
	inSync(to.t, epoch, to)
}

func TestAHandOverFromABrokenFolderReportsThatFilesMayBeMissing(t *testing.T) {
	st, a, b := pair(t)
	a.sendTo(b)
	marker := a.path(a.engine.folders[0].marker())
	must(t, os.Rename(marker, marker+".away"))
	eventually(t, "b notices", func() bool { return !b.engine.comparePeers()["a"].ready })
	a.write("unsent", "1")
	st.handOver(b, 2)
	if r := b.report(); !slices.Contains(r.Unmerged, "a") {
		t.Fatalf("b believes that it has all files of a: %+v", r)
	}
	st.recorded(t, "written on a may be missing")
	must(t, os.Rename(marker+".away", marker))
	eventually(t, "the warning ends", func() bool { return len(b.report().Unmerged) == 0 })
	has(t, "unsent", "1", b)
}

func TestAHandOverFromAWorkingFolderLeavesNoDoubt(t *testing.T) {
	st, a, b := pair(t)
	a.sendTo(b)
	st.handOver(b, 2)
	eventually(t, "b has the last files of a", func() bool { return len(b.report().Unmerged) == 0 })
}

// The node does not know that it was active, so it reverts its last files instead of sending them.
func TestAFormerActiveNodeWithoutItsIndexProvesNothing(t *testing.T) {
	st, a, b := pair(t)
	a.write("sent", "1")
	a.sendTo(b)
	a.stop()
	a.write("unsent", "1")
	st.activate("b", 2)
	must(t, os.RemoveAll(a.opts.StateDir))
	a.opts.Term = func() cluster.Term { return cluster.Term{} }
	a.run()
	eventually(t, "b hears a", func() bool { return b.engine.network.lastHeard("a").epoch == 2 })
	inSync(t, 2, a, b)
	if r := b.report(); !strings.Contains(fmt.Sprint(r.Warnings), "written on a may be missing") {
		t.Fatalf("b has %v, and reports %+v", b.contents(), r)
	}
	eventually(t, "a keeps the file as a version", func() bool { return len(a.kept("", "unsent")) == 1 })
}

// blockScan makes a queue look as if its scan had begun long ago, until the returned function is
// called.
func blockScan(q *queue) (resume func()) {
	q.update(func() { q.scanning = unscanned{names: 1, oldest: "video", since: time.Now().Add(-time.Minute)} })
	return func() { q.update(func() { q.scanning = unscanned{} }) }
}

func TestAFormerActiveNodeThatStillHashesProvesNothing(t *testing.T) {
	st, a, b := pair(t)
	a.sendTo(b)
	s, _ := a.engine.folders[0].state()
	resume := blockScan(&s.large)
	st.activate("b", 2)
	st.recorded(t, "written on a may be missing")
	resume()
	eventually(t, "the warning ends", func() bool { return len(b.report().Unmerged) == 0 })
}

// c has never seen a as the active node, so only b can tell it.
func TestANodeThatJoinsLaterWarnsOfMissingFilesToo(t *testing.T) {
	st, s := newTestNodes(t, "a", "b", "c")
	a, b, c := s[0], s[1], s[2]
	st.activate("a", 1)
	a.run()
	b.run()
	a.sendTo(b)
	a.stop()
	a.write("unsent", "1")
	st.activate("b", 2)
	c.run()
	inSync(t, 2, b, c)
	st.handOver(c, 3)
	if r := c.report(); !slices.Contains(r.Unmerged, "a") {
		t.Fatalf("c believes that it has all files of a: %+v", r)
	}
	a.run()
	eventually(t, "the warning ends", func() bool { return len(c.report().Unmerged) == 0 })
	has(t, "unsent", "1", c)
}

// c was offline when a proved that it has sent everything. That proof must still count on b.
func TestAWarningThatHasEndedDoesNotComeBackFromAnotherNode(t *testing.T) {
	st, s := newTestNodes(t, "a", "b", "c")
	a, b, c := s[0], s[1], s[2]
	st.activate("a", 1)
	a.run()
	b.run()
	c.run()
	inSync(t, 1, a, b, c)
	c.stop()
	st.handOver(b, 2)
	eventually(t, "b has the last files of a", func() bool { return len(b.report().Unmerged) == 0 })
	a.stop()
	c.run()
	inSync(t, 2, b, c)
	st.handOver(c, 3)
	eventually(t, "b hears c", func() bool { return b.engine.network.lastHeard("c").epoch == 3 && b.engine.role.get().epoch == 3 })
	first := b.engine.network.lastHeard("c").at
	eventually(t, "b hears c again", func() bool { return b.engine.network.lastHeard("c").at.After(first) })
	st.handOver(b, 4)
	if r := b.report(); slices.Contains(r.Unmerged, "a") {
		t.Fatalf("b misses files of a again: %+v", r)
	}
}
