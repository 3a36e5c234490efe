package filesync

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// leaveBehind stops both nodes after changes that b has missed.
func leaveBehind(t *testing.T, a, b *testNode) {
	t.Helper()
	a.write("x", "stale")
	a.write("deleted", "stale")
	a.sendTo(b)
	b.stop()
	a.write("x", "new")
	must(t, os.Remove(a.path("deleted")))
	a.sendTo()
	a.stop()
}

// wantNothingReverted starts a again, after b has become active in epoch 2.
func wantNothingReverted(t *testing.T, a, b *testNode) {
	t.Helper()
	inSync(t, 2, b)
	a.run()
	b.sendTo(a)
	if a.read("x") != "new" || a.read("deleted") != "-" {
		t.Errorf("a has %v, b has %v", a.contents(), b.contents())
	}
}

func TestANodeWithoutItsIndexIsPromotedDuringItsScan(t *testing.T) {
	st, a, b := pair(t)
	leaveBehind(t, a, b)
	must(t, os.RemoveAll(filepath.Join(b.opts.StateDir, "index")))
	var promoted atomic.Bool
	term := b.opts.Term
	b.opts.Term = func() cluster.Term {
		if strings.Contains(string(debug.Stack()), "(*scan).record") && !promoted.Swap(true) {
			st.activate("b", 2)
		}
		return term()
	}
	b.run()
	wantNothingReverted(t, a, b)
}

// b's system disk is restored from a snapshot, and the disk of its folder is not.
func TestAnIndexFromASnapshotRevertsNothing(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "first")
	a.sendTo(b)
	b.stop()
	snapshot := b.opts.StateDir + ".snapshot"
	must(t, exec.Command("cp", "-a", b.opts.StateDir, snapshot).Run())
	b.run()
	a.write("x", "second")
	a.sendTo(b)
	leaveBehind(t, a, b)
	must(t, os.RemoveAll(b.opts.StateDir))
	must(t, os.Rename(snapshot, b.opts.StateDir))
	st.activate("b", 2)
	b.run()
	wantNothingReverted(t, a, b)
}

// The marker rises before the index records a change. A full disk or a crash can come in between,
// also at the very first change.
func TestAFailedFirstSaveIsNoLostIndex(t *testing.T) {
	st, a, b := pair(t)
	b.sendTo()
	s, _ := b.engine.folders[0].state()
	b.stop()
	a.write("x", "former")
	a.sendTo()
	st.activate("b", 2)
	b.write("x", "successor")
	root, err := s.openRoot()
	must(t, err)
	defer root.Close()
	must(t, s.syncChanges(root, map[string]bool{"x": true}))
	b.run()
	b.sendTo(a)
	allHave(t, withConflictCopies(t, map[string]string{"x": "successor"}, b, "former"), a, b)
}
