package pgrepl_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

const prologue = `create table keyed (id int primary key, body text, big text, n numeric, tags text[], ok bool, at timestamptz);
	create table bare (x int, "We ird]:" text);
	create table untouched (id int primary key);
	create sequence numbers;
	insert into keyed select g, 'row ' || g from generate_series(1, 10) g;
	insert into bare values (1, 'one'), (2, null), (2, null)`

// invalidate leaves the database "invalid" as an interrupted DROP DATABASE does.
const invalidate = "update pg_database set datconnlimit = -2 where datname = 'invalid'"

// writes are the statements that the losing node commits, one transaction each.
var writes = []string{
	`insert into keyed values (11, 'it''s ] new\', null, 1.50, '{a,"b c"}', true, '2026-01-02 03:04:05.678+01')`,
	`select pg_logical_emit_message(false, e'\nrmgr: forged\n', '')`, // pg_waldump prints it as it is
	`update keyed set body = 'changed' where id = 1`,
	`update keyed set id = 99 where id = 2`,
	`delete from keyed where id = 3`,
	`update keyed set big = (select string_agg(md5(g::text), '') from generate_series(1, 500) g) where id = 4`,
	`update keyed set n = 5 where id = 4`, // the large value stays as it was
	`insert into bare values (3, 'three')`,
	`update bare set x = 7 where x = 1`,
	`delete from bare where ctid = (select ctid from bare where x = 2 limit 1)`,
	`select nextval('numbers'), nextval('numbers')`,
	`begin; insert into keyed values (12); savepoint a; insert into keyed values (13); rollback to a; commit`,
	`begin; insert into keyed values (14); rollback`,
	`create table made (id int primary key)`,
	`insert into made values (1)`,
	`alter table untouched add column note text`,
	`analyze keyed; vacuum keyed`,
}

// newDiverged returns a former active node, its successor, and the position where they diverge.
// Both have the prologue and the statements in shared.
func newDiverged(t *testing.T, base string, shared ...string) (loser, winner *node, fork wal.Position) {
	t.Helper()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", base+"1")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	b := newStandby(t, ca, "node-b", base+"2", a)
	for s := range strings.SplitSeq(prologue, ";") {
		a.sql(t, s)
	}
	a.writeAll(t, shared)
	must(t, a.Divergence.Keep(ctx))
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the rows", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	must(t, a.Divergence.Advance(ctx, end))
	return a, b, b.promoteSkipping(t, 0, "node-a")
}

func (n *node) writeAll(t *testing.T, statements []string) {
	t.Helper()
	for _, s := range statements {
		for part := range strings.SplitSeq(s, "; ") {
			if strings.HasPrefix(s, "begin") {
				part = s
			}
			n.sql(t, part)
			if part == s {
				break
			}
		}
	}
}

func (n *node) export(t *testing.T, fork wal.Position, dir string) divergence.Summary {
	t.Helper()
	s, err := n.Divergence.Export(ctxOf(t), pgrepl.ExportRequest{Cluster: "c1", Epoch: 5, Fork: fork.LSN, Dir: dir})
	must(t, err)
	return s
}

func changesOf(t *testing.T, dir, id string) (list []divergence.Change) {
	t.Helper()
	f, err := divergence.Open(dir, id)
	must(t, err)
	defer f.Close()
	must(t, divergence.Changes(f, func(c divergence.Change) error { list = append(list, c); return nil }))
	return list
}

// formatChange formats a change for comparison in tests.
func formatChange(c divergence.Change) string {
	row := func(cols []divergence.Column) string {
		var out []string
		for _, col := range cols {
			v := "null"
			if col.Value != nil {
				v = *col.Value
			}
			out = append(out, col.Name+"="+v)
		}
		return strings.Join(out, ",")
	}
	out := fmt.Sprintf("%s %s %s | %s | %s", c.Op, c.Table, row(c.Key), row(c.Old), row(c.New))
	if len(out) > 140 {
		out = out[:140]
	}
	return out + strings.Join(append([]string{""}, c.Unchanged...), " ~")
}

// Every change after the fork is exported, however the losing server stopped. The directory can be
// rewound afterwards.
func TestExport(t *testing.T) {
	t.Parallel()
	for i, c := range []struct {
		name string
		end  func(t *testing.T, n *node)
	}{
		{"killed", func(t *testing.T, n *node) { n.Kill(t) }},
		{"running with clients denied", func(t *testing.T, n *node) { must(t, n.Access.AllowClients(ctxOf(t), false)) }},
		{"came back as a standby", func(t *testing.T, n *node) { n.Kill(t); n.boot(t); n.Stop(t) }},
		{"came back as a standby and crashed", func(t *testing.T, n *node) { n.Kill(t); n.boot(t); n.Kill(t) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			ctx := ctxOf(t)
			a, b, fork := newDiverged(t, fmt.Sprintf("127.62.2.%d", i+1), "create database invalid", invalidate)
			a.writeAll(t, writes)
			times, err := a.Divergence.CommitTimes(ctx, fork.LSN)
			must(t, err)
			c.end(t, a)
			dir := filepath.Join(t.TempDir(), "divergence")
			sum := a.export(t, fork, dir)
			checkExport(t, sum, changesOf(t, dir, sum.ID))
			if !sum.Last.Equal(times.Last) {
				t.Errorf("the export's last commit is at %s, but CommitTimes returned %s", sum.Last, times.Last)
			}
			a.Stop(t)
			again := a.export(t, fork, dir)
			if again.ID != sum.ID {
				t.Errorf("a second Export created %s, want the first export again", again.ID)
			}
			must(t, a.Copier.Rewind(ctx, b.upstream(), nil))
			a.boot(t)
			must(t, a.Access.AllowClients(ctx, true))
			a.waitStreaming(t)
			if got := a.query(t, "select count(*)::text from pg_replication_slots where slot_type = 'logical'"); got != "0" {
				t.Errorf("%s logical slots are left, want 0", got)
			}
		})
	}
}

func checkExport(t *testing.T, sum divergence.Summary, changes []divergence.Change) {
	t.Helper()
	if !sum.Complete || sum.Physical != "" || sum.Cluster != "c1" || sum.Node != "node-a" || sum.Epoch != 5 {
		t.Errorf("%+v", sum)
	}
	var got []string
	for _, c := range changes {
		got = append(got, formatChange(c))
	}
	want := []string{
		`insert keyed id=11 |  | id=11,body=it's ] new\,big=null,n=1.50,tags={a,"b c"},ok=true,at=2026-01-02 02:04:05.678+00`,
		`update keyed id=1 |  | id=1,body=changed,big=null,n=null,tags=null,ok=null,at=null`,
		`update keyed id=2 |  | id=99,body=row 2,big=null,n=null,tags=null,ok=null,at=null`,
		`delete keyed id=3 |  | `,
		`update keyed id=4 |  | id=4,body=row 4,big=c4ca4238a0b923820dcc509a6f75849bc81e728d9d4c2f636f067f89cc14862ceccbc87e4b5ce2fe28308fd9f2a7baf3a`,
		`update keyed id=4 |  | id=4,body=row 4,n=5,tags=null,ok=null,at=null ~big`,
		`insert bare  |  | x=3,We ird]:=three`,
		`update bare  | x=1,We ird]:=one | x=7,We ird]:=one`,
		`delete bare  | x=2,We ird]:=null | `,
		`insert keyed id=12 |  | id=12,body=null,big=null,n=null,tags=null,ok=null,at=null`,
		`insert made id=1 |  | id=1`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("changes:\n%s\nwant:\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
	if len(sum.Sequences) != 1 || sum.Sequences[0].Name != "numbers" || sum.Sequences[0].Last < 2 || !sum.Sequences[0].Called {
		t.Errorf("sequences %+v", sum.Sequences)
	}
	if len(sum.Schema) != 2 || !slices.Contains(sum.Schema[0].Objects, "table public.made") ||
		!slices.Contains(sum.Schema[1].Objects, "table public.untouched") || !slices.Contains(sum.Schema[1].Catalogs, "pg_attribute") {
		t.Errorf("schema %+v", sum.Schema)
	}
	if sum.Transactions != 14 || sum.Changes != len(want) || sum.First.IsZero() || sum.Last.Before(sum.First) || sum.ForkTime.After(sum.First) || sum.ForkTime.IsZero() {
		t.Errorf("%d transactions, %d changes, from %s to %s after %s", sum.Transactions, sum.Changes, sum.First, sum.Last, sum.ForkTime)
	}
}

// If no slot holds a change, the export includes a copy of the data directory, and the summary
// reports that.
func TestExportWithoutSlot(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, _, fork := newDiverged(t, "127.62.3.1")
	a.sql(t, "insert into keyed values (11)")
	a.sql(t, "create table early as select 1 x")
	a.sql(t, "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_type = 'logical'")
	must(t, a.Divergence.Keep(ctx)) // recreated, too late for the first row
	a.sql(t, "insert into keyed values (12)")
	a.sql(t, "alter table keyed alter n type text")
	must(t, a.Access.AllowClients(ctx, false))
	dir := filepath.Join(t.TempDir(), "divergence")
	request := pgrepl.ExportRequest{Cluster: "c1", Epoch: 5, Fork: fork.LSN, Dir: dir}
	if _, err := a.Divergence.Export(ctx, request); !errors.Is(err, pgrepl.ErrRunning) {
		t.Errorf("Export of a running server: got %v, want ErrRunning", err)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) != 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
	a.Stop(t)
	sum := a.export(t, fork, dir)
	if sum.Complete || len(sum.Missing) != 2 || !strings.Contains(sum.Missing[0], "rewrote a table") ||
		!strings.Contains(sum.Missing[1], "2 transactions are not in a slot") {
		t.Errorf("%+v", sum)
	}
	changes := changesOf(t, dir, sum.ID)
	if len(changes) != 1 || formatChange(changes[0]) != "insert keyed id=12 |  | id=12,body=null,big=null,n=null,tags=null,ok=null,at=null" {
		t.Errorf("changes %v", changes)
	}
	if _, err := os.Stat(filepath.Join(sum.Physical, "PG_VERSION")); err != nil {
		t.Errorf("the export has no copy of the data directory: %v", err)
	}
	for path, mode := range map[string]os.FileMode{dir: 0o750, filepath.Join(dir, sum.ID): 0o750, filepath.Join(dir, sum.ID, "changes.jsonl"): 0o640} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != mode {
			t.Errorf("%s: %v, %v", path, info.Mode(), err)
		}
	}
}

// A new table without a key has no replica identity yet, so its deletes do not identify the row.
func TestExportUnidentified(t *testing.T) {
	t.Parallel()
	a, _, fork := newDiverged(t, "127.62.3.3")
	a.sql(t, "create table fresh as select 1 x")
	a.sql(t, "delete from fresh")
	must(t, a.Divergence.Keep(ctxOf(t)))
	a.sql(t, "insert into fresh values (2)")
	a.sql(t, "delete from fresh")
	a.Kill(t)
	dir := filepath.Join(t.TempDir(), "divergence")
	sum := a.export(t, fork, dir)
	if sum.Complete || len(sum.Missing) != 1 || !strings.Contains(sum.Missing[0], "1 updates and deletes") || sum.Physical == "" {
		t.Errorf("%+v", sum)
	}
	changes := changesOf(t, dir, sum.ID)
	if len(changes) != 4 || changes[1].Identified() || !changes[3].Identified() {
		t.Errorf("changes %+v", changes)
	}
}

// A slot omits the rows that ALTER TABLE rewrites. They may exist nowhere else.
func TestExportOfRewrittenTables(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.15.202")
	n.sql(t, `create table orders (id int primary key, big text); create table log (id int primary key);
		insert into orders select 1, string_agg(md5(g::text), '') from generate_series(1, 500) g;
		create materialized view report as select big from orders`)
	n.sql(t, "create database tight")
	n.sqlIn(t, "tight", `alter database tight set temp_file_limit = '1MB';
		create table docs as select g as id, repeat('x', 1000000) as doc from generate_series(1, 6) g`)
	fork := n.forkHere(t)
	n.sqlIn(t, "tight", "alter table docs alter id type bigint") // its rows do not fit as text
	n.writeAll(t, []string{
		// These lose no row.
		"vacuum full orders", "cluster orders using orders_pkey", "refresh materialized view report",
		"alter table log alter id type bigint", "create table copied as table orders",
		"create unlogged table loaded as table orders",
		// These do.
		"alter table loaded set logged",
		"begin; alter table orders alter id type bigint using id + 1; insert into log values (1); commit",
		"begin; savepoint a; alter table orders add token uuid default gen_random_uuid(); commit",
	})
	n.Stop(t)
	sum := n.export(t, fork, t.TempDir())
	if sum.Complete || sum.Physical == "" || len(sum.Missing) != 2 ||
		!strings.HasPrefix(sum.Missing[0], "3 transactions") || !strings.Contains(sum.Missing[1], "temp_file_limit") {
		t.Errorf("complete: %t, copy: %q, missing: %q; want a copy for 3 transactions and for the database tight",
			sum.Complete, sum.Physical, sum.Missing)
	}
	if sum.Changes != 2 {
		t.Errorf("%d changes, want the rows of copied and log", sum.Changes)
	}
}

// moveToCET runs pg_waldump as on a host whose time zone is not UTC.
func moveToCET(t *testing.T, n *node) {
	bin := filepath.Join(filepath.Dir(n.DataDir), "bin")
	must(t, os.Mkdir(bin, 0o755))
	script := fmt.Sprintf("#!/bin/sh\nTZ=${TZ:-CET-1} exec %s/pg_waldump \"$@\"\n", n.BinDir)
	must(t, os.WriteFile(filepath.Join(bin, "pg_waldump"), []byte(script), 0o755))
	n.BinDir = bin
}

// A sequence writes one WAL record for 32 values. That record may belong to a transaction that
// aborts, or to none if a subtransaction has not written yet.
func TestExportHasEverySequence(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.15.2")
	n.sql(t, "create table aborted (id serial); create table nested (id serial); create table shared (id serial)")
	n.sql(t, "insert into shared default values")
	fork := n.forkHere(t)
	n.writeAll(t, []string{"begin; insert into aborted default values; rollback", "insert into aborted default values",
		"begin; savepoint a; insert into nested default values; commit"})
	var got []string
	for _, s := range n.export(t, fork, t.TempDir()).Sequences {
		got = append(got, fmt.Sprint(s.Name, " ", s.Last))
	}
	if want := []string{"aborted_id_seq 2", "nested_id_seq 1"}; !slices.Equal(got, want) {
		t.Errorf("got the sequences %q, want %q", got, want)
	}
}

// The slots are lost under an open transaction, which writes before the fork and commits after it.
func TestExportOfACommitWhoseRowsPrecedeTheScan(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.15.201")
	n.sql(t, "create table orders (id int primary key)")
	n.forkHere(t)
	c, err := pgx.Connect(ctx, n.DSN())
	must(t, err)
	defer c.Close(ctx)
	_, err = c.Exec(ctx, "begin; insert into orders values (1)")
	must(t, err)
	n.sql(t, "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_type = 'logical'")
	n.sql(t, "insert into orders values (2)") // flushes the WAL
	fork := n.Monitor.Observe(ctx).Position
	_, err = c.Exec(ctx, "comment on table orders is 'no row'; commit")
	must(t, err)
	n.Stop(t)
	if sum := n.export(t, fork, t.TempDir()); sum.Complete || sum.Physical == "" {
		t.Errorf("the export lacks the commit, and is complete or has no copy: %+v", sum)
	}
}
