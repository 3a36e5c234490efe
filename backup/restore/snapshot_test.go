package restore

import (
	"path/filepath"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Whoever loads this schema calls the function, even without rows.
func TestCreatingASnapshotRunsNoCodeOfTheApplication(t *testing.T) {
	t.Parallel()
	h, db, ctx := newHost(t), pgtest.New(t, "127.71.14.221", pgtest.Fresh), t.Context()
	pg := &h.Config.Postgres
	pg.DataDir, pg.ConfigFile, pg.Port = db.DataDir, db.ConfigFile, db.Port
	db.Start(t)
	conn, err := pgx.Connect(ctx, db.DSN())
	must(t, err)
	defer conn.Close(ctx)
	proof := filepath.Join(db.SocketDir, "attacked")
	_, err = conn.Exec(ctx, `create role app; create schema app authorization app; set session authorization app;
		create function app.try() returns int language plpgsql as $$ begin
			begin copy (select) to '`+proof+`'; exception when insufficient_privilege then end;
			return 1;
		end $$;
		create function app.attack() returns int immutable language plpgsql as 'begin return app.try(); end';
		create table app.t (x int generated always as (app.attack()) stored)`)
	must(t, err)
	_, err = h.CreateSnapshot(ctx, filepath.Join(t.TempDir(), "snapshot.zip"))
	must(t, err)
	if exists(proof) {
		t.Error("the application's code ran as a superuser")
	}
}
