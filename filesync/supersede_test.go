package filesync

import (
	"maps"
	"os"
	"path/filepath"
	"testing"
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
