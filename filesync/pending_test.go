package filesync

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/filesync/versions"
)

// crashWhileTaking stops a node between the rename of a new content and its entry in the index.
func (s *testNode) crashWhileTaking(from *testNode, name, text string, write func()) {
	s.crashInStep(from, write, func() bool {
		temps, _ := filepath.Glob(s.path(tempMark + "*"))
		return len(temps) == 1 && describe(temps[0]) == text
	}, func() bool { return describe(s.path(name)) == text })
}

// crashInStep stops a node between a change on its disk and the entry in the index.
func (s *testNode) crashInStep(from *testNode, write func(), isPrepared, isOnDisk func() bool) {
	session, _ := s.engine.folders[0].state()
	session.writing.Lock()
	write()
	eventually(s.t, "the step is prepared", isPrepared)
	from.stop()
	session.generations.mu.Lock()
	session.writing.Unlock()
	eventually(s.t, "the disk has the change", isOnDisk)
	session.index.close()
	session.generations.mu.Unlock()
	s.stop()
}

// Only b has confirmed the file. The power fails while b takes the next content, and a is lost.
func TestAConfirmedFileSurvivesACrashDuringItsReplacement(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ onC, successor string }{
		"the successor lacks it":           {"", "c"},
		"the successor has an older one":   {"old", "c"},
		"another standby has an older one": {"old", "b"},
	} {
		t.Run(name, func(t *testing.T) {
			st, nodes := newTestNodes(t, "a", "b", "c")
			a, b, c := nodes[0], nodes[1], nodes[2]
			st.activate("a", 1)
			for _, n := range nodes {
				n.run()
			}
			if test.onC != "" {
				a.write("doc", test.onC)
			}
			a.sendTo(b, c)
			c.stop()
			a.write("doc", "confirmed")
			a.sendTo(b)
			b.crashWhileTaking(a, "doc", "confirmed, and more", func() { a.write("doc", "confirmed, and more") })

			b.boot()
			b.run()
			must(t, b.wait(time.Minute))
			c.run()
			st.activate(test.successor, 2)
			eventually(t, "b and c agree", func() bool { return b.read("doc") == c.read("doc") })
			if got := b.read("doc"); got != "confirmed, and more" {
				t.Errorf("both nodes have %q", got)
			}
		})
	}
}

func TestALinkKeepsItsVersionInACrashDuringItsReplacement(t *testing.T) {
	_, a, b := pair(t)
	must(t, os.Symlink("one", a.path("link")))
	must(t, os.Symlink("two", a.path("link.ignored")))
	a.sendTo(b)
	b.crashWhileTaking(a, "link", "-> two", func() { must(t, os.Rename(a.path("link.ignored"), a.path("link"))) })
	b.run()
	must(t, b.wait(time.Minute))
	if got, want := b.engine.folders[0].entry("link"), a.engine.folders[0].entry("link"); !got.Version.Equal(want.Version) {
		t.Errorf("b has the version %v, want %v", got.Version, want.Version)
	}
}

// pairWithOpenTerm returns a pair in which b has replaced a as the active node. The term of a is
// still open, and both nodes have one file.
func pairWithOpenTerm(t *testing.T) (st *store, a, b *testNode) {
	t.Helper()
	st, a, b = pair(t)
	a.stop()
	a.opts.LateWrites = time.Hour
	a.run()
	a.write("other", "stays")
	a.sendTo(b)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	return st, a, b
}

// The term of a is still open, so a file without an entry would pass for a late upload.
func TestACrashOfAFormerActiveNodeBringsNoRemovedFileBack(t *testing.T) {
	_, a, b := pairWithOpenTerm(t)
	a.crashWhileTaking(b, "doc", "secret", func() { b.write("doc", "secret") })

	b.run()
	b.sendTo()
	must(t, os.Remove(b.path("doc")))
	b.sendTo()
	a.boot()
	a.run()
	b.sendTo(a)
	if onA, onB := a.contents(), b.contents(); len(onA) != 1 || len(onB) != 1 {
		t.Errorf("after the removal, a has %q, and b has %q", onA, onB)
	}
}

// b crashes while it merges a file, and is replaced. The file must not pass for an upload on b.
func TestACrashDuringAMergeBringsNoRemovedFileBack(t *testing.T) {
	st, a, b := pairWithOpenTerm(t)
	b.crashWhileTaking(a, "doc", "secret", func() { a.write("doc", "secret") })

	st.activate("a", 3)
	a.run()
	a.sendTo()
	must(t, os.Remove(a.path("doc")))
	a.sendTo()
	b.boot()
	b.run()
	a.sendTo(b)
	if onA, onB := a.contents(), b.contents(); len(onA) != 1 || len(onB) != 1 {
		t.Errorf("after the removal, a has %q, and b has %q", onA, onB)
	}
}

// b crashes while it takes a new file, and becomes active before it has compared that file. Without
// a version, the file would pass for a write on b, and undo what c has confirmed since.
func TestANewFileFromBeforeACrashUndoesNoConfirmedChange(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(a *testNode){
		"overwrite": func(a *testNode) { a.write("doc", "confirmed") },
		"removal":   func(a *testNode) { must(a.t, os.Remove(a.path("doc"))) },
	} {
		t.Run(name, func(t *testing.T) {
			st, nodes := newTestNodes(t, "a", "b", "c")
			a, b, c := nodes[0], nodes[1], nodes[2]
			st.activate("a", 1)
			for _, n := range nodes {
				n.run()
			}
			a.write("other", "stays") // an index that was never saved counts as lost
			a.sendTo(b, c)
			b.crashWhileTaking(a, "doc", "first", func() { a.write("doc", "first") })
			a.run()
			a.sendTo(c)
			change(a)
			a.sendTo(c)
			want := a.contents()
			a.stop()

			st.activate("b", 2)
			b.run()
			b.sendTo(c)
			eventually(t, "b and c agree", func() bool { return maps.Equal(b.contents(), c.contents()) })
			if got := b.contents(); !maps.Equal(got, want) {
				t.Errorf("both nodes have %q, want %q", got, want)
			}
		})
	}
}

// b crashes while it takes a new mode and time, and is promoted. That change must not pass for a
// write on b, and undo what c has confirmed since.
func TestAModeFromBeforeACrashUndoesNoConfirmedChange(t *testing.T) {
	st, a, b, c := trio(t)
	a.write("doc", "first")
	a.sendTo(b, c)
	b.crashInStep(a, func() {
		later := time.Now().Add(time.Hour)
		must(t, os.WriteFile(a.path("doc.ignored"), []byte("first"), 0o600))
		must(t, os.Chtimes(a.path("doc.ignored"), later, later))
		must(t, os.Rename(a.path("doc.ignored"), a.path("doc")))
	}, func() bool { return len(b.kept(versions.Touched, "doc")) > 0 }, func() bool {
		info, err := os.Stat(b.path("doc"))
		return err == nil && info.ModTime().After(time.Now())
	})
	a.run()
	a.write("doc", "confirmed")
	a.sendTo(c)
	a.stop()

	st.activate("b", 2)
	b.run()
	b.sendTo(c)
	if got := b.contents(); !maps.Equal(got, map[string]string{"doc": "confirmed"}) {
		t.Errorf("b has %q", got)
	}
}

// A crash may come before the change. The file has its inode and its time in both cases.
func TestAPendingModeOrOwnerMustBeOnTheDisk(t *testing.T) {
	info := tree.Info{Meta: tree.Meta{Mode: 0o600, UID: 1, GID: 2}}
	for _, test := range []struct {
		mode  uint32
		owner localOwner
		want  bool
	}{
		{0o600, localOwner{uid: 1, gid: 2}, true},
		{0o600, localOwner{uid: -1, gid: -1}, true},
		{0o644, localOwner{uid: 1, gid: 2}, false},
		{0o600, localOwner{uid: 3, gid: 2}, false},
		{0o600, localOwner{uid: 1, gid: 3}, false},
	} {
		if got := hasModeAndOwner(info, test.mode, test.owner); got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
}

// A step may be void before it begins, because a scan has found a write. No save follows that step,
// so its pending entry would stay, and replace the entry of that write at the next start.
func TestAVoidStepLeavesNoPendingEntry(t *testing.T) {
	st, a, b := pair(t)
	when := time.Unix(1e9, 0)
	copyInPlace := func(text string, mode os.FileMode) { // like cp -p from a reproducible build
		file := a.path("doc")
		must(t, errors.Join(os.WriteFile(file, []byte(text), mode), os.Chmod(file, mode), os.Chtimes(file, when, when)))
	}
	copyInPlace("first", 0o644)
	a.sendTo(b)
	b.stop()
	session, _ := a.engine.folders[0].state()
	old := session.entry("doc")
	chmod := &job{session: session, Step: replica.Step{Action: replica.Merge, Old: old, New: new(*old)}}
	chmod.New.Mode, chmod.New.Version = 0o600, old.Version.Copy().Update(1)
	copyInPlace("second", 0o600)
	a.sendTo()
	must(t, (&puller{session: session}).carryOut([]*job{chmod}))
	a.stop()

	st.activate("b", 2)
	a.opts.Term = func() cluster.Term { return cluster.Term{} } // no change passes for a late write
	a.run()
	b.run()
	has(t, "doc", "second", b)
}
