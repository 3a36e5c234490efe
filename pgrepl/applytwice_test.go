package pgrepl_test

import (
	"path/filepath"
	"testing"
)

// A node can serve a minority again between its export and its rewind. Its next export then repeats
// the changes of the first.
func TestApplyOverlappingExports(t *testing.T) {
	t.Parallel()
	a, b, fork := newDiverged(t, "127.62.4.20")
	a.writeAll(t, writes[:13])
	a.Kill(t)
	dir := filepath.Join(t.TempDir(), "divergence")
	first := a.export(t, fork, dir)
	a.boot(t)
	a.promoteSkipping(t, 2)
	a.writeAll(t, []string{"update keyed set body = 'again' where id = 1"})
	want := a.tables(t)
	a.Kill(t)
	second := a.export(t, fork, dir)

	b.apply(t, first, dir, true)
	if r := b.apply(t, second, dir, true); r.Applied != 1 || r.Before != 10 || len(r.Conflicts) != 0 {
		t.Errorf("%d applied, %d there before, conflicts %q; want 1 and 10, and no conflict", r.Applied, r.Before, conflictsOf(r))
	}
	if got := b.tables(t); got != want {
		t.Errorf("applied:\n%s\nwant:\n%s", got, want)
	}
}

// A node can be elected after its export. Its database then has the exported transactions.
func TestApplyOnTheNodeThatExported(t *testing.T) {
	t.Parallel()
	a, _, fork := newDiverged(t, "127.62.4.19")
	a.writeAll(t, writes[:13])
	want := a.tables(t)
	a.Kill(t)
	dir := filepath.Join(t.TempDir(), "divergence")
	sum := a.export(t, fork, dir)
	a.boot(t)
	a.promoteSkipping(t, 2)
	if r := a.apply(t, sum, dir, true); r.Applied != 0 || r.Before != 10 || len(r.Conflicts) != 0 {
		t.Errorf("%d applied, %d there before, conflicts %q; want all 10 there before", r.Applied, r.Before, conflictsOf(r))
	}
	if got := a.tables(t); got != want {
		t.Errorf("Apply changed the data:\n%s\nwant:\n%s", got, want)
	}
}
