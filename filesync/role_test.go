package filesync

import (
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/node/statefile"
)

// Of two hosts, b serves as a minority while a is off. When a boots, the leader key still names it
// until b is elected. a must not decide the conflicts in that time.
func TestAFencedNodeThatTheLeaderKeyNamesDecidesNoConflict(t *testing.T) {
	for name, staleTerm := range map[string]bool{"the lock has not expired": false, "handler-runner has not started": true} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("x", "good")
			a.sendTo(b)
			a.stop()
			b.stop()
			must(t, os.WriteFile(a.path("x"), []byte("to"), 0o644))

			var term atomic.Value
			term.Store(cluster.Term{ID: "minority", Serving: true, Minority: true, Epoch: 1})
			b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
			b.opts.LateWrites = time.Minute
			b.run()
			b.sendTo()
			b.write("x", "a day of work")
			b.write("y", "new")
			b.sendTo()

			term.Store(cluster.Term{ID: "minority", Epoch: 1})
			st.change(func(v *cluster.View) { v.Leader.Held = !staleTerm })
			a.boot()
			a.opts.Term = func() cluster.Term { return cluster.Term{ID: "1", Epoch: 1, Serving: staleTerm} }
			a.run()
			has(t, "y", "new", a)
			time.Sleep(time.Second) // the election; a must do nothing in this time
			term.Store(cluster.Term{ID: "2", Serving: true, Epoch: 2})
			st.activate("b", 2)
			eventually(t, "a conflict copy", func() bool { return len(b.engine.Conflicts()) > 0 })
			inSync(t, 2, a, b)
			allHave(t, map[string]string{"x": "a day of work", "y": "new", filepath.Base(string(b.engine.Conflicts()[0].Path)): "to"}, a, b)
		})
	}
}

// Of two hosts, b serves as a minority while a is off. The leader key names a until b is elected,
// and file-sync may see that election late. If b took its removals back then, a's old files would
// return. A branch that git has packed meanwhile would lose the commits of the outage.
func TestAMinoritysRemovalsFollowItsDatabase(t *testing.T) {
	for name, kept := range map[string]bool{"kept": true, "given up": false} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("ref", "old")
			a.sendTo(b)
			a.stop()
			b.stop()

			var term atomic.Value
			term.Store(cluster.Term{ID: "minority", Serving: true, Minority: true, Undecided: true, Epoch: 1})
			b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
			b.opts.LateWrites = time.Minute
			b.run()
			b.sendTo()
			b.write("packed", "new")
			must(t, os.Remove(b.path("ref")))
			b.sendTo()
			enter := func(next cluster.Term) {
				term.Store(next)
				f := b.engine.folders[0]
				f.applyRole()
				var step replica.Step
				if f.with(func(r *replica.Replica) { step = r.Decide("ref") }); step.Action != replica.Nothing || f.entry("ref").State != replica.Removing {
					t.Fatalf("b takes its removal back in the term %+v", next)
				}
			}

			enter(cluster.Term{ID: "minority", Undecided: true, Epoch: 1})
			a.run()
			has(t, "packed", "new", a)
			if !kept {
				term.Store(cluster.Term{ID: "minority", Epoch: 1})
				allHave(t, map[string]string{"packed": "new", "ref": "old"}, a, b)
				return
			}
			enter(cluster.Term{ID: "2", Promoting: true, Epoch: 2})
			enter(cluster.Term{ID: "2", Serving: true, Epoch: 2})
			st.activate("b", 2)
			allHave(t, map[string]string{"packed": "new"}, a, b)
		})
	}
}

// A node begins to serve a minority while its last view still names the former active node. The
// application may remove a file before file-sync has polled the term again.
func TestAMinorityKeepsItsFirstRemoval(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	var term atomic.Value
	term.Store(cluster.Term{})
	b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	b.run()
	a.write("unread", "mail")
	a.sendTo(b)
	a.stop()

	term.Store(cluster.Term{ID: "minority", Serving: true, Minority: true, Undecided: true, Epoch: 1})
	must(t, os.Remove(b.path("unread")))
	f := b.engine.folders[0]
	eventually(t, "b finds the removal", func() bool { return f.entry("unread").State != replica.Present })
	var step replica.Step
	if f.with(func(r *replica.Replica) { step = r.Decide("unread") }); step.Action != replica.Nothing || f.entry("unread").State != replica.Removing {
		t.Error("b takes its removal back")
	}
}

// A hand-over frees the lock before it waits for the last files.
func TestAServingNodeConfirmsRemovalsWithoutTheLock(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "1")
	a.write("y", "1")
	a.sendTo(b)
	st.change(func(v *cluster.View) { v.Leader.Held, v.Leader.Epoch = false, 2 }) // the epoch marks the view
	eventually(t, "a sees the free lock", func() bool { return a.report().Epoch == 2 })
	a.engine.folders[0].applyRole()
	must(t, os.Remove(a.path("x")))
	a.sendTo(b)
	allHave(t, map[string]string{"y": "1"}, a, b)
}

// Files flow as soon as a partition heals, and the minority is fenced only a moment later. Its
// application knows nothing of the majority's files, and may use the same names.
func TestAMinoritysWriteConflictsWithTheMajoritysFile(t *testing.T) {
	st, a, b := pair(t)
	b.stop()
	a.write("41", "majority")
	a.write("42", "majority")
	a.write("43", "majority")
	var term atomic.Value
	term.Store(cluster.Term{ID: "minority", Serving: true, Minority: true, Undecided: true, Epoch: 1})
	b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	b.opts.LateWrites = time.Minute
	b.run()
	a.sendTo(b)

	b.write("41", "upload")
	must(t, os.Remove(b.path("42")))
	b.sendTo()
	b.write("42", "second upload")
	b.sendTo()
	term.Store(cluster.Term{ID: "minority", Undecided: true, Epoch: 1})
	b.write("43", "late upload")
	b.sendTo(a)
	for _, name := range []string{"41", "42", "43"} {
		if got := a.read(name); got != "majority" {
			t.Fatalf("the majority's file %s now reads %q", name, got)
		}
	}
	term.Store(cluster.Term{ID: "minority", Epoch: 1})
	st.activate("a", 1)
	kept := map[string]string{"41": "majority", "42": "majority", "43": "majority"}
	allHave(t, withConflictCopies(t, kept, a, "upload", "second upload", "late upload"), a, b)
}

// A link that flaps brings the majority's files, and fails again before the rewind. The node then
// serves another minority, and its database still knows nothing of those files.
func TestASecondMinorityDoesNotKnowTheMajoritysFiles(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	a.write("41", "majority")
	var term atomic.Value
	term.Store(cluster.Term{ID: "first", Undecided: true, Epoch: 1})
	b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	b.opts.LateWrites = time.Minute
	b.run()
	a.sendTo(b)

	term.Store(cluster.Term{ID: "second", FirstID: "first", Serving: true, Minority: true, Undecided: true, Epoch: 1})
	a.write("42", "majority")
	a.sendTo(b)
	term.Store(cluster.Term{ID: "third", FirstID: "first", Serving: true, Minority: true, Undecided: true, Epoch: 1})
	for _, name := range []string{"41", "42"} {
		b.write(name, "upload "+name)
		b.sendTo(a)
		if got := a.read(name); got != "majority" {
			t.Fatalf("the majority's file %s now reads %q", name, got)
		}
	}
	allHave(t, withConflictCopies(t, map[string]string{"41": "majority", "42": "majority"}, a, "upload 41", "upload 42"), a, b)
}

// A node has the address from the moment that it takes the lock, so clients can change its files
// before it is active. It may have served a minority long ago, and still have that FirstID.
func TestAPromotingNodeKnowsTheFilesFromAfterItsMinority(t *testing.T) {
	st, a, b := pair(t)
	b.stop()
	var term atomic.Value
	term.Store(cluster.Term{ID: "minority", FirstID: "minority", Epoch: 1})
	b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	b.opts.LateWrites = time.Minute
	b.run()
	a.write("edited", "old")
	a.write("removed", "old")
	a.sendTo(b)

	term.Store(cluster.Term{ID: "2", FirstID: "minority", Promoting: true, Epoch: 2})
	st.activate("b", 2)
	eventually(t, "b sees its lock", func() bool { return b.engine.folders[0].applyRole() == "b" })
	b.write("edited", "new")
	must(t, os.Remove(b.path("removed")))
	allHave(t, map[string]string{"edited": "new"}, a, b)
}

// An export can take long, and a boot closes a term at once. The database stays that of the term.
func TestAMinorityDoesNotKnowFilesFromAfterItsClosedTerm(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	var term atomic.Value
	term.Store(cluster.Term{ID: "first", Epoch: 1})
	b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	b.opts.LateWrites = time.Millisecond
	b.run()
	eventually(t, "the term is closed", func() bool {
		state, _ := statefile.Read[termsState](b.engine.stateDir.termsFile(b.engine.folders[0].ID))
		return state.Closed == "first"
	})
	a.write("41", "majority")
	a.sendTo(b)

	term.Store(cluster.Term{ID: "second", FirstID: "first", Serving: true, Minority: true, Undecided: true, Epoch: 1})
	b.write("41", "upload")
	b.sendTo(a)
	if got := a.read("41"); got != "majority" {
		t.Fatalf("the majority's file now reads %q", got)
	}
	allHave(t, withConflictCopies(t, map[string]string{"41": "majority"}, a, "upload"), a, b)
}

// a was frozen during a failover. When it thaws, b's files reach it before Consul's view does, and
// before its handler-runner has ended the term.
func TestAThawedNodeReplacesNoFileOfItsSuccessor(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	st.activate("a", 1)
	frozen := newStore()
	frozen.view = st.view
	a.store, a.opts.LateWrites = frozen, time.Hour
	a.opts.Term = func() cluster.Term { return cluster.Term{ID: "1", Epoch: 1, Serving: true} }
	a.run()
	b.run()
	for _, name := range []string{"early", "late"} {
		a.write(name, "old")
	}
	a.sendTo(b)

	st.activate("b", 2)
	eventually(t, "a hears of the new epoch", func() bool { return a.engine.network.knowsEpochAfter(1) })
	b.write("early", "acknowledged")
	b.write("late", "acknowledged")
	has(t, "early", "acknowledged", a)
	has(t, "late", "acknowledged", a)
	a.engine.folders[0].with(func(r *replica.Replica) {
		if r.IsActive() {
			t.Error("a still decides conflicts")
		}
	})
	a.write("early", "stale")
	a.sendTo(b)

	frozen.activate("b", 2)
	inSync(t, 2, a)
	a.write("late", "stale")
	a.sendTo(b)
	if b.read("early") != "acknowledged" || b.read("late") != "acknowledged" || len(b.engine.Conflicts()) != 2 {
		t.Errorf("b has %v; want its own files, and two conflict copies", b.contents())
	}
}

// staleActive starts a, which stays the active node of epoch 1 in its own view, and b.
func staleActive(st *store, a, b *testNode) (own *store, isActive func() bool) {
	st.activate("a", 1)
	own = newStore()
	own.view = st.view
	a.store = own
	a.opts.Term = func() cluster.Term { return cluster.Term{ID: "1", Epoch: 1, Serving: true} }
	a.run()
	b.run()
	isActive = func() (active bool) {
		a.engine.folders[0].with(func(r *replica.Replica) { active = r.IsActive() })
		return active
	}
	eventually(a.t, "a is active", isActive)
	return own, isActive
}

// One folder's files flow although another folder is not ready on the successor.
func TestAThawedNodeLearnsTheEpochFromAnyFolder(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	a.opts.Folders = append(a.opts.Folders, Folder{ID: "other", Name: "/other", Path: a.opts.Folders[0].Path + "2"})
	_, isActive := staleActive(st, a, b)
	st.activate("b", 2)
	eventually(t, "a stops deciding", func() bool { return !isActive() })
}

// A scan reads the term first. The view of the new epoch may arrive before it judges the changes.
func TestALaterViewDoesNotHideTheSuccessor(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	own, isActive := staleActive(st, a, b)
	st.activate("b", 2)
	eventually(t, "a stops deciding", func() bool { return !isActive() })
	term := a.engine.opts.Term()
	own.activate("b", 2)
	eventually(t, "a sees the new epoch", func() bool { return a.engine.role.get().epoch == 2 })
	if !a.engine.hasSuccessor(term) {
		t.Error("the writes of a's term count as those of the active node again")
	}
}

// The voters were reverted. b still knew a later epoch, and was then shut down for good.
func TestAnOldHeartbeatDoesNotEndTheRoleForGood(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	_, isActive := staleActive(st, a, b)
	st.activate("b", 9)
	eventually(t, "a stops deciding", func() bool { return !isActive() })
	b.stop()
	p := a.engine.network.all()["b"]
	eventually(t, "b is gone", func() bool { return p.link.Load() == nil })
	eventually(t, "a decides again", func() bool {
		old := *p.latest.Load()
		old.at = old.at.Add(-time.Hour)
		p.latest.Store(&old)
		return isActive()
	})
}
