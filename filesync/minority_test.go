package filesync

import (
	"context"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// The terms of a minority's node.
var (
	servingMinority = cluster.Term{ID: "m", FirstID: "m", Epoch: 1, Serving: true, Minority: true, Undecided: true, Withheld: "m"}
	awaitingHeal    = cluster.Term{ID: "m", FirstID: "m", Epoch: 1, Undecided: true, Withheld: "m"}
	lostRows        = cluster.Term{ID: "m", FirstID: "m", Epoch: 1, Lost: "m"}
)

// restartInAMinority lets a node serve a minority, and returns the term that it follows.
func restartInAMinority(n *testNode) *atomic.Value {
	n.stop()
	term := new(atomic.Value)
	term.Store(servingMinority)
	n.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	n.opts.LateWrites = time.Minute
	n.run()
	n.sendTo()
	return term
}

// afterAMinority returns two connected nodes whose heal is not decided. b has got three files from
// a, has then served a minority, and has written those names and a new one.
func afterAMinority(t *testing.T) (st *store, a, b *testNode, term *atomic.Value) {
	st, a, b = pair(t)
	for _, name := range []string{"overwritten", "recreated", "touched"} {
		a.write(name, "majority")
	}
	a.sendTo(b)
	a.stop()
	term = restartInAMinority(b)

	b.write("new", "half")
	b.write("overwritten", "minority 1")
	must(t, os.Remove(b.path("recreated")))
	must(t, os.Chmod(b.path("touched"), 0o600))
	b.sendTo()
	b.write("new", "whole")
	must(t, os.Chmod(b.path("overwritten"), 0o600))
	b.write("recreated", "minority 2")
	b.write("touched", "minority 3")
	b.sendTo()

	term.Store(awaitingHeal)
	b.stop() // the index must remember what is withheld
	a.run()
	b.run()
	has(t, "new", "whole", a)
	return st, a, b, term
}

// A file can reach a standby before its row. An application that numbers its files then uses the
// name again in a minority.
func TestAMinorityThatLosesRowsReplacesNoFile(t *testing.T) {
	_, a, b, term := afterAMinority(t)
	term.Store(lostRows)
	must(t, b.engine.Wait(t.Context(), cluster.FilesWait{Count: 1, Strict: true}))
	kept := map[string]string{"new": "whole", "overwritten": "majority", "recreated": "majority", "touched": "majority"}
	allHave(t, withConflictCopies(t, kept, a, "minority 1", "minority 2", "minority 3"), a, b)
}

func TestALateWriteOfAMinorityThatHasLostRowsReplacesNoFile(t *testing.T) {
	_, a, b := pair(t)
	a.write("34", "majority")
	a.sendTo(b)
	term := restartInAMinority(b)
	s, _ := b.engine.folders[0].state()
	s.terms.setDeadline(time.Now().Add(-time.Hour)) // followTerms clears it while the node serves
	eventually(t, "followTerms sees that b serves", func() bool { return !s.terms.isOverdue(time.Now()) })
	term.Store(lostRows)
	b.write("34", "late upload")
	must(t, b.engine.Wait(t.Context(), cluster.FilesWait{Count: 1, Strict: true}))
	allHave(t, withConflictCopies(t, map[string]string{"34": "majority"}, a, "late upload"), a, b)
}

func TestAMinorityThatLosesNoRowsKeepsItsEdits(t *testing.T) {
	for name, wins := range map[string]bool{"it wins": true, "it has committed nothing": false} {
		t.Run(name, func(t *testing.T) {
			st, a, b, term := afterAMinority(t)
			if wins {
				term.Store(cluster.Term{ID: "2", FirstID: "m", Epoch: 2, Promoting: true, Undecided: true, Withheld: "m"})
				st.activate("b", 2)
			} else {
				term.Store(cluster.Term{ID: "m", FirstID: "m", Epoch: 1})
			}
			allHave(t, map[string]string{"new": "whole", "overwritten": "minority 1", "recreated": "minority 2", "touched": "minority 3"}, a, b)
		})
	}
}

// The majority still has the directory's files, so it would move the newcomer to a conflict copy.
func TestWhatAMinorityPutsInPlaceOfADirectoryWaitsForTheHeal(t *testing.T) {
	for name, wins := range map[string]bool{"it wins": true, "it loses rows": false} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("upload/part", "part")
			a.sendTo(b)
			a.stop()
			term := restartInAMinority(b)
			must(t, os.RemoveAll(b.path("upload")))
			b.write("upload", "whole")
			b.write("z", "later")
			b.sendTo()
			term.Store(awaitingHeal)
			a.run()
			has(t, "z", "later", a)
			a.sendTo(b)

			if wins {
				term.Store(cluster.Term{ID: "2", FirstID: "m", Epoch: 2, Promoting: true, Undecided: true, Withheld: "m"})
				st.activate("b", 2)
				allHave(t, map[string]string{"upload": "whole", "z": "later"}, a, b)
				return
			}
			term.Store(lostRows)
			must(t, b.engine.Wait(t.Context(), cluster.FilesWait{Count: 1, Strict: true}))
			kept := map[string]string{"upload": "(directory)", "upload/part": "part", "z": "later"}
			allHave(t, withConflictCopies(t, kept, a, "whole"), a, b)
		})
	}
}

func TestWithheldFilesFailAWaitButDelayNoShutdown(t *testing.T) {
	_, a, b, _ := afterAMinority(t)
	must(t, b.engine.Drain(t.Context()))
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if b.engine.Wait(ctx, cluster.FilesWait{Count: 1, Nodes: []string{"a"}}) == nil {
		t.Error("the wait succeeds, so 'node remove' would give up the only copy")
	}
	if got := a.read("overwritten"); got != "majority" {
		t.Errorf("a has %q before the heal is decided", got)
	}
	if !a.engine.network.lastHeard("b").scanning {
		t.Error("b says that its index lacks nothing, so a would end its warning of missing files")
	}
}
