package pgrepl_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Apply locks row 1 and then row 2, and the application does the reverse. Whichever waits first,
// the application must commit.
func TestApplyGivesWayInADeadlock(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.4.231")
	// Apply stops between the two rows, while the sequence is at 1.
	n.sql(t, `create table stock (x int primary key); insert into stock values (1), (2); create sequence gate;
		create function hold() returns trigger language plpgsql as $$ begin
			while (select last_value from public.gate) = 1 loop perform pg_sleep(0.001); end loop; return null; end $$;
		grant select on gate to public;
		create trigger hold after delete on stock for each row execute function hold();
		alter table stock enable always trigger hold`)
	var changes string
	for x := 1; x <= 2; x++ {
		changes += fmt.Sprintf(`{"n":%d,"database":"postgres","schema":"public","table":"stock","op":"delete",`+
			`"key":[{"name":"x","type":"integer","value":"%[1]d"}]}`+"\n", x)
	}
	waits := func(event string) bool {
		return n.query(t, "select count(*)::text from pg_stat_activity where wait_event = '"+event+"'") != "0"
	}
	for _, first := range []string{"the application", "Apply"} {
		ctx := ctxOf(t)
		app, err := pgx.Connect(ctx, n.DSN())
		must(t, err)
		_, err = app.Exec(ctx, "select setval('gate', 1); begin; select from stock where x = 2 for update")
		must(t, err)
		applied, committed := make(chan error, 1), make(chan error, 1)
		go func() {
			sum := divergence.Summary{ID: "locks", ForkTime: time.Now()}
			_, err := divergence.Apply(ctx, sum, strings.NewReader(changes), n.Divergence.Writer, divergence.Options{})
			applied <- err
		}()
		waitFor(t, "Apply has row 1", func() bool { return waits("PgSleep") })
		steps := []func(){
			func() { n.sql(t, "select setval('gate', 2)") },
			func() {
				go func() {
					_, err := app.Exec(ctx, "select from stock where x = 1 for update; commit")
					committed <- err
				}()
			},
		}
		if first == "the application" {
			steps[0], steps[1] = steps[1], steps[0]
		}
		steps[0]()
		waitFor(t, first+" waits", func() bool { return waits("transactionid") || len(applied) > 0 })
		steps[1]()
		if err := <-committed; err != nil {
			t.Errorf("%s waits first: the application fails: %v", first, err)
		}
		if err := <-applied; !errors.Is(err, divergence.ErrLocked) {
			t.Errorf("%s waits first: Apply returns %v, want ErrLocked", first, err)
		}
		must(t, app.Close(ctx))
	}
}
