package restore

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A dump is loaded with an empty search_path.
func TestNoSnapshotOfASchemaThatDoesNotLoad(t *testing.T) {
	t.Parallel()
	h, db, ctx := newHost(t), pgtest.New(t, "127.71.14.221", pgtest.Fresh), t.Context()
	pg := &h.Config.Postgres
	pg.DataDir, pg.ConfigFile, pg.Port = db.DataDir, db.ConfigFile, db.Port
	db.Start(t)
	conn, err := pgx.Connect(ctx, db.DSN())
	must(t, err)
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, `create extension unaccent;
		create function plain(text) returns text immutable language sql as 'select unaccent($1)';
		create table t (x text); create index on t (plain(x))`)
	must(t, err)
	file := filepath.Join(t.TempDir(), "snapshot.zip")
	if _, err := h.CreateSnapshot(ctx, file); err == nil || !strings.Contains(err.Error(), "set search_path") {
		t.Fatalf("got %v, want an error that names the remedy", err)
	}

	_, err = conn.Exec(ctx, "alter function plain set search_path = public")
	must(t, err)
	_, err = h.CreateSnapshot(ctx, file)
	must(t, err)
	if exists(db.DataDir + ".trial") {
		t.Error("the directory of the trial remains")
	}
}
