package filesync

import (
	"context"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// a was off during a restore on b. The restore has found the files right, and has not touched them.
func TestUnsentChangesDoNotReplaceRestoredFiles(t *testing.T) {
	st, a, b, c := trio(t)
	for _, name := range []string{"edited", "removed", "recreated"} {
		a.write(name, "restored")
	}
	a.sendTo(b, c)
	must(t, os.Remove(a.path("recreated")))
	a.sendTo(b, c)
	b.stop()
	c.stop()
	for _, name := range []string{"edited", "recreated", "new"} {
		a.write(name, "unsent "+name)
	}
	must(t, os.Remove(a.path("removed")))
	a.sendTo()
	a.stop()

	st.activate("b", 2)
	b.run()
	c.run()
	inSync(t, 2, b, c)
	must(t, b.engine.Supersede(t.Context()))
	b.sendTo(c)

	// The protection outlasts a failover.
	b.stop()
	st.activate("c", 3)
	a.run()
	inSync(t, 3, c)
	a.sendTo(c)
	want := map[string]string{"edited": "restored", "removed": "restored", "new": "unsent new"}
	for i, f := range c.engine.Conflicts() {
		want[filepath.Base(string(f.Path))] = []string{"unsent edited", "unsent recreated"}[i]
	}
	if got := c.contents(); len(want) != 5 || !maps.Equal(got, want) {
		t.Fatalf("c has %q, want the restored files, the new one and two conflict copies", got)
	}
	allHave(t, want, a)
}

// a is dead, and it is the only other manager. So b never learns whether a has a better version of
// a file that was changed on b as a standby.
func TestRestoreDoesNotWaitForSuspectFile(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	a.write("suspect", "from a")
	must(t, os.MkdirAll(b.path("."), 0o755))
	st.activate("a", 1)
	a.run()
	b.run()
	a.sendTo(b)
	a.stop()
	b.write("suspect", "from b")
	eventually(t, "b suspects the file", func() bool { return b.engine.folders[0].entry("suspect").Suspect })
	st.activate("b", 2)
	inSync(t, 2, b)

	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if _, err := b.engine.DecideRemoval(ctx, "/data", true); err != nil {
		t.Error(err)
	}
	must(t, b.engine.Supersede(ctx))

	a.run()
	has(t, "suspect", "from b", a)
	if list := b.engine.Conflicts(); len(list) != 1 || b.read(filepath.Base(string(list[0].Path))) != "from a" {
		t.Errorf("the conflict copies are %v, want one with the version of a", list)
	}
}

// The operator continues a restore after a reboot.
func TestSupersedeWaitsForFirstScan(t *testing.T) {
	st, nodes := newTestNodes(t, "a")
	a := nodes[0]
	a.write("file", "restored")
	st.activate("a", 1)
	a.run()
	inSync(t, 1, a)
	f := a.engine.folders[0]
	s, _ := f.state()
	f.setState(nil, nil)
	time.AfterFunc(100*time.Millisecond, func() { f.setState(s, nil) })
	must(t, a.engine.Supersede(t.Context()))
}

// The only copy of the folder is deleted. The operator creates the marker, and restores a backup.
func TestRestoreIntoRecreatedFolder(t *testing.T) {
	st, nodes := newTestNodes(t, "a")
	a := nodes[0]
	a.write("restored", "later")
	a.write("later", "later")
	st.activate("a", 1)
	a.run()
	inSync(t, 1, a)
	marker := a.engine.folders[0].marker()
	must(t, os.RemoveAll(a.path(".")))
	eventually(t, "the folder fails", func() bool { return a.report().Broken })
	a.stop()
	a.write(marker, "")
	a.run()
	eventually(t, "the folder works", func() bool { return a.report().Sending && !a.report().Broken })

	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	must(t, a.engine.Supersede(ctx))
	a.write("restored", "earlier")
	_, err := a.engine.DecideRemoval(ctx, "/data", true)
	must(t, err)
	inSync(t, 1, a)
	allHave(t, map[string]string{"restored": "earlier"}, a)
}
