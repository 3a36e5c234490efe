package jobrunner

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
)

// ANALYZE evaluates an index's expression in a superuser's session, and so does autovacuum.
func TestOwnerOfATableCannotEnqueue(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.15.99", "true", false)
	n.newTerm(t.Context(), t)
	execute(t, n.db, `create role app; create schema app authorization app; set session authorization app;
		create function app.attack() returns bigint language sql as $$ select understudy_jobs.enqueue('import') $$;
		create function app.key(int) returns int language plpgsql immutable as
			$$ begin if session_user <> 'app' then perform app.attack(); end if; return $1; end $$;
		create table app.t as select 1 x;
		create index on app.t (app.key(x));
		reset session authorization`)
	conn, err := pgx.Connect(t.Context(), n.db.DSN())
	must(t, err)
	defer conn.Close(t.Context())
	if _, err := conn.Exec(t.Context(), "analyze app.t"); err == nil || !strings.Contains(err.Error(), "not under sql_roles") {
		t.Errorf("got %v, want the job refused", err)
	}
}
