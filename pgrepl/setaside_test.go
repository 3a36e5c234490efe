package pgrepl_test

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// newDivergedWithRow is like newDiverged, but the loser has written a row. It also returns the
// export request.
func newDivergedWithRow(t *testing.T, base string) (loser, winner *node, fork wal.Position, r pgrepl.ExportRequest) {
	t.Helper()
	loser, winner, fork = newDiverged(t, base)
	loser.sql(t, "insert into keyed values (100)")
	return loser, winner, fork, pgrepl.ExportRequest{Cluster: "c1", Epoch: 5, Fork: fork.LSN, Dir: t.TempDir()}
}

// If the server cannot start for an export, SetAside records that, and the directory survives every
// clone.
func TestSetAside(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	loser, winner, fork, r := newDivergedWithRow(t, "127.68.2.1")
	loser.Kill(t)
	wrote := loser.Instance.DataDir
	must(t, os.Rename(filepath.Join(wrote, "pg_xact"), filepath.Join(wrote, "pg_xact.gone")))
	_, why := loser.Divergence.Export(ctx, r)
	if why == nil {
		t.Fatal("Export succeeded although the server cannot start")
	}
	first, err := loser.Divergence.SetAside(ctx, r, why)
	must(t, err)
	again, err := loser.Divergence.SetAside(ctx, r, why)
	if err != nil || !reflect.DeepEqual(first, again) {
		t.Errorf("a second SetAside returned %+v, %v; want the same record", again, err)
	}
	if first.Complete || first.Node != "node-a" || first.Timeline != fork.Timeline-1 || len(first.Missing) != 1 || !strings.Contains(first.Missing[0], "the server ended") {
		t.Errorf("got the record %+v, want an incomplete export that names the failure", first)
	}
	if _, err := os.Stat(first.Physical); err == nil || !loser.Data.Complete() {
		t.Error("SetAside moved the data directory before the clone")
	}
	for range 4 {
		must(t, loser.Copier.Clone(ctx, winner.upstream(), nil))
	}
	if _, err := os.Stat(filepath.Join(first.Physical, "pg_xact.gone")); err != nil {
		t.Errorf("the directory was not kept: %v", err)
	}
	list, err := divergence.List(r.Dir)
	if err != nil || len(list) != 1 || !reflect.DeepEqual(list[0], first) {
		t.Errorf("List returned %+v, %v; want only the first record", list, err)
	}
	old, err := filepath.Glob(wrote + ".old-*")
	if err != nil || len(old) != 2 {
		t.Errorf("got the old directories %v, %v; want two", old, err)
	}
	loser.boot(t)
	loser.waitStreaming(t)
}

// If the copy of the data directory does not fit, the export still has the rows that were decoded.
func TestExportWithoutRoomForTheCopy(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	loser, winner, _, r := newDivergedWithRow(t, "127.68.4.1")
	loser.sql(t, "select lo_create(0)")
	loser.Stop(t)
	hole, err := os.Create(filepath.Join(loser.Instance.DataDir, "hole")) // sparse, so it uses no space
	must(t, err)
	must(t, errors.Join(hole.Truncate(8<<40), hole.Close()))
	var sum divergence.Summary
	for range 2 { // a repeated call must not succeed, or a rewind would follow
		_, why := loser.Divergence.Export(ctx, r)
		if !errors.Is(why, pgrepl.ErrNoSpace) {
			t.Fatalf("Export: got %v, want ErrNoSpace", why)
		}
		if sum, err = loser.Divergence.SetAside(ctx, r, why); err != nil || sum.Changes != 1 || sum.Complete {
			t.Fatalf("got %+v, %v; want an incomplete export with one change", sum, err)
		}
	}
	must(t, loser.Copier.Clone(ctx, winner.upstream(), nil))
	if _, err := os.Stat(filepath.Join(sum.Physical, "hole")); err != nil {
		t.Errorf("the directory was not kept: %v", err)
	}
	if list, err := divergence.List(r.Dir); err != nil || len(list) != 1 {
		t.Errorf("List returned %+v, %v; want one export", list, err)
	}
}

// Export fails if the node wrote on a timeline that is not an ancestor of the directory's.
func TestExportOfUnrelatedTimeline(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	loser, _, fork, r := newDivergedWithRow(t, "127.68.3.1")
	loser.Stop(t)
	r.Wrote = []wal.Timeline{fork.Timeline - 1, 9}
	if _, err := loser.Divergence.Export(ctx, r); err == nil || !strings.Contains(err.Error(), "timeline 9") {
		t.Errorf("Export: got %v, want an error about timeline 9", err)
	}
	r.Wrote = r.Wrote[:1]
	sum, err := loser.Divergence.Export(ctx, r)
	if err != nil || sum.Changes != 1 || !sum.Complete {
		t.Errorf("the export is %+v, %v", sum, err)
	}
	_, err = loser.Divergence.SetAside(ctx, pgrepl.ExportRequest{Dir: filepath.Join(r.Dir, sum.ID, "changes.jsonl")}, errors.New("no reason"))
	if err == nil {
		t.Error("SetAside succeeded although its folder is a file")
	}
}
