package pgrepl_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// Both nodes hand out the same OID. The loser's row must not get the winner's large object.
func TestExportKeepsLargeObjects(t *testing.T) {
	t.Parallel()
	a, b, fork := newDiverged(t, "127.62.16.1", "create table uploads (who text primary key, content oid)")
	a.writeAll(t, []string{"insert into uploads values ('Alice', lo_from_bytea(0, 'a'))", "insert into keyed values (11)"})
	b.sql(t, "insert into uploads values ('Bob', lo_from_bytea(0, 'b'))")
	a.Stop(t)
	dir := t.TempDir()
	sum := a.export(t, fork, dir)
	if _, err := os.Stat(filepath.Join(sum.Physical, "PG_VERSION")); err != nil || sum.Complete {
		t.Errorf("want an incomplete export with a copy of the data directory, got %v for %+v", err, sum)
	}
	b.apply(t, sum, dir, true)
	if got := b.query(t, "select array(select who from uploads)::text"); got != "{Bob}" {
		t.Errorf("the uploads are %s, want only Bob's", got)
	}
}

// An export lacks changes of the schema, so Apply leaves out the rows of the same transaction.
// Temporary tables and statistics do not count.
func TestApplyLeavesOutMigrations(t *testing.T) {
	t.Parallel()
	a, b, fork := newDiverged(t, "127.62.16.2", "create table steps (name text primary key)",
		"create role app; grant all on steps to app")
	for _, step := range [][2]string{
		{"added", "alter table keyed add column note text"}, // the next step changes the same catalog rows
		{"renamed", "alter table keyed rename note to remark; alter table keyed add column more text"},
		{"created", "create table made (id int)"},
		{"granted", "grant usage on language sql to app"},
		{"ok analyzed", "analyze keyed"},
		{"ok dropped at commit", "set local role app; create temp table t (id serial primary key, body text) on commit drop; analyze t"},
		{"ok temporary", "create temp table u (id serial primary key, body text); truncate u"},
	} {
		a.sql(t, "begin; "+step[1]+"; insert into steps values ('"+step[0]+"'); commit")
	}
	dir := t.TempDir()
	sum := a.export(t, fork, dir)
	r := b.apply(t, sum, dir, true)
	const want = `{"ok analyzed","ok dropped at commit","ok temporary"}`
	if got := b.query(t, "select array(select name from steps order by 1)::text"); got != want || len(r.Conflicts) != 4 {
		t.Errorf("got the steps %s, want %s; conflicts %q; schema %+v", got, want, conflictsOf(r), sum.Schema)
	}

	// Whatever an incomplete export lacks may be the insert that its other rows refer to.
	sum.ID, sum.Schema, sum.Complete, sum.Missing = "partly", nil, false, []string{"1 transactions are not in a slot"}
	const line = `{"n": 1, "database": "postgres", "schema": "public", "table": "keyed", "op": "insert", "new": [{"name": "id", "value": "11"}]}`
	for _, allow := range []bool{false, true} {
		o := divergence.Options{Commit: true, AllowBrokenReferences: allow}
		r, err := divergence.Apply(ctxOf(t), sum, strings.NewReader(line), b.Divergence.Writer, o)
		if allow && (err != nil || r.Applied != 1) || !allow && !errors.Is(err, divergence.ErrBrokenReferences) {
			t.Errorf("incomplete export with %+v: got %+v, %v", o, r, err)
		}
	}
}

// Foreign keys do not fire during Apply, so it checks them before it commits.
func TestApplyChecksForeignKeys(t *testing.T) {
	t.Parallel()
	a, b, fork := newDiverged(t, "127.62.16.3",
		"create table orders (id int primary key) partition by range (id); create table all_orders partition of orders default",
		"create table lines (of int references orders on delete cascade); insert into orders values (1), (2)",
		"create table users (id int primary key); insert into users values (1)",
		"create table posts (by int references users) partition by list (by); create table all_posts partition of posts default",
		// These references stay intact.
		"create extension citext; create type size as enum ('s')",
		"create table kinds (name citext, code char(2), size size, primary key (name, code, size))",
		"create table things (size size, code char(2), name citext, foreign key (name, code, size) references kinds)",
		"insert into kinds values ('a', 'xy', 's')")
	a.writeAll(t, []string{"delete from orders where id = 1", "insert into posts values (1)",
		"insert into things values ('s', 'xy', 'A'), ('s', null, 'b')"})
	b.writeAll(t, []string{"insert into lines values (1), (2)", "delete from users"})
	dir := t.TempDir()
	sum := a.export(t, fork, dir)
	check := func(want ...string) {
		t.Helper()
		r, err := b.applyWith(t, sum, dir, divergence.Options{})
		must(t, err)
		if !slices.EqualFunc(r.Risks, want, strings.Contains) {
			t.Errorf("dry run: got the risks %q, want %q", r.Risks, want)
		}
		if _, err = b.applyWith(t, sum, dir, divergence.Options{Commit: true}); errors.Is(err, divergence.ErrBrokenReferences) != (len(want) > 0) {
			t.Fatalf("got %v, want the risks %q", err, want)
		}
		if len(want) == 0 {
			must(t, err)
		}
	}
	check("lines_of_fkey of postgres.public.lines is violated", "posts_by_fkey of postgres.public.posts is violated")
	b.writeAll(t, []string{"delete from lines where of = 1", "insert into users values (1)"})
	check()
}
