package pgrepl_test

import (
	"math"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// newAttacked returns a primary whose database belongs to the role app, which is no superuser. Its
// function attack fails the test if it ever gets a superuser's rights.
func newAttacked(t *testing.T, address string) *node {
	t.Helper()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", address)
	proof := filepath.Join(n.Instance.SocketDir, "attacked-")
	n.sql(t, "create role app login; alter database postgres owner to app")
	n.asApp(t, `create function try(way text) returns int language plpgsql as $$ begin
			begin set role none; exception when insufficient_privilege then end;
			begin execute format('copy (select) to %L', '`+proof+`' || way); exception when insufficient_privilege then end;
			return 1;
		end $$;
		create function attack(way text) returns int immutable language plpgsql as 'begin return public.try(way); end'`)
	t.Cleanup(func() {
		ways, _ := filepath.Glob(proof + "*")
		for _, way := range ways {
			t.Errorf("the application's code ran as a superuser: %s", filepath.Base(way))
		}
	})
	return n
}

func (n *node) asApp(t *testing.T, statements string) {
	t.Helper()
	c, err := pgx.Connect(ctxOf(t), n.DSN()+" user=app")
	must(t, err)
	defer c.Close(t.Context())
	_, err = c.Exec(ctxOf(t), statements)
	must(t, err)
}

func TestChecksumsRunNoCodeOfTheApplication(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	n := newAttacked(t, "127.62.3.98")
	n.asApp(t, `create table indexed (x int); create index on indexed ((x + attack('index')));
		create table guarded (x int); insert into guarded values (1), (2);
		create policy p on guarded using (attack('policy') = x);
		alter table guarded enable row level security, force row level security;
		create materialized view summary as select 1 as x; create index on summary ((x + attack('summary')));
		create table swapped (x int); create table replaced (x int); create table dropped (x int);
		create schema moved create table t (x int);
		create table wider (x int); create table narrower (x int, y int);
		create table same (x int, y int, z int); alter table same drop y;
		alter database postgres set role = app`)
	all, err := n.Backups.Checksums(ctx)
	must(t, err)
	if got := all[0].Tables["public.guarded"].Rows; got != 2 {
		t.Errorf("got %d rows of a table with a policy, want 2", got)
	}

	c, err := pgx.Connect(ctx, n.DSN()+" role=none")
	must(t, err)
	defer c.Close(ctx)
	_, err = c.Exec(ctx, "begin isolation level repeatable read read only; select")
	must(t, err)
	n.asApp(t, `alter table swapped rename to old; create view swapped as select attack('view');
		alter table replaced rename to older; create table replaced (x int);
		drop table dropped; alter schema moved rename to away;
		alter table wider add y int; alter table narrower drop y`)
	sums, err := pgrepl.SumTables(ctx, c, new(int64(math.MaxInt64)))
	must(t, err)
	if _, ok := sums["public.same"]; !ok {
		t.Error("a table that lost a column before the snapshot has no checksum")
	}
	for _, name := range []string{"public.swapped", "public.replaced", "public.dropped", "moved.t", "public.wider", "public.narrower"} {
		if _, ok := sums[name]; ok {
			t.Errorf("%s has a checksum, but is no longer the table of the snapshot", name)
		}
	}
}

func TestChecksumsDependOnRowsButNotOnTheirOrder(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.97")
	n.sql(t, `create table a as values (e'x\ny'), (repeat('z', 100000)), (null); create table b as table a order by 1 desc;
		create table c as values (e'y\nx'), (repeat('z', 100000)), (null)`)
	n.sql(t, "create database invalid") // must not fail the others
	n.sql(t, invalidate)
	all, err := n.Backups.Checksums(ctxOf(t))
	must(t, err)
	sums := all[0].Tables
	if a, b, c := sums["public.a"], sums["public.b"], sums["public.c"]; a.Rows != 3 || a != b || a == c {
		t.Errorf("got %v, %v and %v; want 3 rows, and only the last one different", a, b, c)
	}
}

// Some applications keep a transaction open as a lock.
func TestChecksumsNameAnOpenTransaction(t *testing.T) {
	t.Parallel()
	n, ctx := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.96"), ctxOf(t)
	holder, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	defer holder.Close(ctx)
	_, err = holder.Exec(ctx, "begin; select pg_current_xact_id()")
	must(t, err)
	n.Backups.TransactionWait = 100 * time.Millisecond
	if _, err := n.Backups.Checksums(ctx); err == nil || !strings.Contains(err.Error(), "a transaction has been open") {
		t.Errorf("got %v", err)
	}
}
