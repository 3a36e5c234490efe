package pgrepl_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// runScript feeds an export to psql, which runs in the directory dir.
func (n *node) runScript(t *testing.T, sum divergence.Summary, changes []divergence.Change, dir string) {
	t.Helper()
	var lines, script bytes.Buffer
	for _, c := range changes {
		must(t, json.NewEncoder(&lines).Encode(c))
	}
	must(t, divergence.WriteSQL(&script, sum, &lines))
	psql := exec.CommandContext(ctxOf(t), filepath.Join(pgtest.BinDir, "psql"), "-Xq", n.DSN())
	psql.Stdin, psql.Dir = &script, dir
	if out, err := psql.CombinedOutput(); err != nil || bytes.Contains(out, []byte("ERROR")) {
		t.Errorf("psql: %v: %s", err, out)
	}
}

// In SJIS, the last byte of "ā" and the quote after it are one character.
func TestEncodingCannotRunPsqlCommands(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.80")
	const table = `create table t ("ā" text, "\! touch attacked #" text, "\😀" text); create sequence "ā";`
	const trigger = `create function f() returns trigger language plpgsql as $$ begin set client_encoding = 'SJIS'; return new; end $$;
		create trigger f before insert on t for each row execute function f()`
	const odd = `ā 'x="y" +%41`
	n.sql(t, "create database setting")
	n.sqlIn(t, "setting", table+"alter database setting set client_encoding = 'SJIS'")
	n.sql(t, "create database trigger")
	n.sqlIn(t, "trigger", table+trigger)
	n.sql(t, "create database bytes template template0 locale 'C' encoding sql_ascii")
	n.sqlIn(t, "bytes", "create table t (x text)")
	n.sql(t, `create database "ā 'x=""y"" +%41"`)

	fork := n.forkHere(t)
	const insert = `insert into t values ('ā', 'ā\''', E'😀\x1b\r\x7f');`
	n.sqlIn(t, "setting", insert+`select setval('"ā"', 7)`)
	n.sqlIn(t, "trigger", "set session_replication_role = replica;"+insert+insert)
	n.sqlIn(t, "bytes", `insert into t values (E'ā\x1b\r1\\')`)
	exports, dir := t.TempDir(), t.TempDir()
	sum := n.export(t, fork, exports)
	n.runScript(t, sum, append(changesOf(t, exports, sum.ID), divergence.Change{N: 9, Database: odd, Op: divergence.Truncate}), dir)

	if _, err := os.Stat(filepath.Join(dir, "attacked")); err == nil {
		t.Error("psql has run a column's name as a command")
	}
	for database, rows := range map[string]string{"setting": "2", "trigger": "4", "bytes": "2"} {
		n.sqlIn(t, database, `do $$ begin assert (select count(*) = `+rows+` and count(distinct t::text) = 1 from t), current_database(); end $$`)
	}
}

// The owner of the sequences can run the script.
func TestScriptMovesSequencesOnlyForward(t *testing.T) {
	t.Parallel()
	n := newAttacked(t, "127.62.14.4")
	for i, c := range []struct {
		options, now string
		exported     int64
		next         string
	}{
		{"", "10", 20, "21"}, {"", "30", 20, "31"}, {"", "30, false", 20, "30"}, {"", "20, false", 20, "21"},
		{"increment -1", "-10", -20, "-21"}, {"increment -1", "-30", -20, "-31"}, {"increment -1", "-20, false", -20, "-21"},
	} {
		s := divergence.Sequence{Database: "postgres", Schema: "public", Name: fmt.Sprint("s", i), Last: c.exported, Called: true}
		n.asApp(t, fmt.Sprintf("create sequence %s %s; select setval('%[1]s', %[3]s); %s", s.Name, c.options, c.now, s.SQL()))
		if got := n.query(t, "select nextval('"+s.Name+"')::text"); got != c.next {
			t.Errorf("%+v: the next value is %s", c, got)
		}
	}
}

// The script finds the rows of a table without a key by their text.
func TestScriptIgnoresTheFormatsOfTheDatabase(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.181")
	for _, format := range []string{"timezone = 'Europe/Berlin'", "datestyle = german", "intervalstyle = iso_8601", "bytea_output = escape", "extra_float_digits = -3"} {
		n.sql(t, "alter database postgres set "+format)
	}
	const seed = "insert into public.t select generate_series(1, 2), '2026-01-02 03:04:05+01', '1 day', 'a', pi()"
	n.sql(t, "create table public.t (n int, at timestamptz, span interval, data bytea, ratio float8)")
	n.sql(t, seed)
	fork, exports := n.forkHere(t), t.TempDir()
	n.sql(t, "delete from public.t where n = 1; update public.t set n = 3")
	sum := n.export(t, fork, exports)
	n.sql(t, "delete from public.t;"+seed)
	n.runScript(t, sum, changesOf(t, exports, sum.ID), t.TempDir())
	if got := n.query(t, "select string_agg(n::text, ',') from public.t"); got != "3" {
		t.Errorf("the rows are %s, want 3", got)
	}
}
