package pgrepl_test

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// sqlIn runs statements in a database. The server takes their bytes as they are.
func (n *node) sqlIn(t *testing.T, database, statements string) {
	t.Helper()
	c, err := pgx.Connect(ctxOf(t), n.DSN()+" client_encoding=SQL_ASCII dbname="+database)
	must(t, err)
	defer c.Close(t.Context())
	_, err = c.Exec(ctxOf(t), statements)
	must(t, err)
}

// forkHere starts to keep changes, and returns the position from which an export has them.
func (n *node) forkHere(t *testing.T) wal.Position {
	t.Helper()
	must(t, n.Divergence.Keep(ctxOf(t)))
	return n.Monitor.Observe(ctxOf(t)).Position
}

// In SJIS, the name of the sequence is that of the view.
func TestExportRunsNoCodeOfTheApplication(t *testing.T) {
	t.Parallel()
	n := newAttacked(t, "127.62.3.83")
	n.asApp(t, `create sequence "¥"; create view "\" as select try('sequence')::bigint last_value, true is_called`)
	fork := n.forkHere(t)
	n.asApp(t, `select setval('"¥"', 7, false); alter database postgres set client_encoding = 'SJIS'`)
	sum := n.export(t, fork, t.TempDir())
	if want := []divergence.Sequence{{Database: "postgres", Schema: "public", Name: "¥", Last: 7}}; !slices.Equal(sum.Sequences, want) {
		t.Errorf("got %v, want %v", sum.Sequences, want)
	}
}

// A drill gets the checksums as JSON, which replaces all bytes that are not UTF-8.
func TestChecksumsOfNamesInOtherEncodings(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.182")
	n.sql(t, "create database latin1 template template0 locale 'C' encoding latin1")
	n.sqlIn(t, "latin1", "create table \"b\xe4r\" as select 1; create table \"b\xf6r\" as select 2")
	all, err := n.Backups.Checksums(ctxOf(t))
	must(t, err)
	text, err := json.Marshal(all)
	must(t, err)
	var sent []backups.Checksums
	must(t, json.Unmarshal(text, &sent))
	for i, want := range all {
		must(t, sent[i].Compare(want.Tables))
		if len(sent[i].Tables) != len(want.Tables) {
			t.Errorf("got %v, want %v", sent[i].Tables, want.Tables)
		}
	}
}

// An export is in UTF-8. If that cannot hold a value, the export has a copy of the data directory.
func TestExportOfOtherEncodings(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.82")
	values := map[string]string{"latin1": "caf\xe9", "sql_ascii": "café'), ('\xe9", "win1252": "\x81", "mule_internal": "cafe", "euc_jp": "cafe"}
	for name := range values {
		n.sql(t, "create database "+name+" template template0 locale 'C' encoding "+name)
		n.sqlIn(t, name, "create table t (x text)")
	}
	// Both names have the same form in UTF-8.
	n.sqlIn(t, "euc_jp", "create sequence \"\xad\xf0\"; create view \"\xa2\xe2\" as select 666::bigint last_value, true is_called")
	fork := n.forkHere(t)
	for name, value := range values {
		n.sqlIn(t, name, "insert into t values ('"+value+"')")
	}
	n.sqlIn(t, "euc_jp", "select setval('\"\xad\xf0\"', 7)")
	n.Stop(t)

	dir := t.TempDir()
	sum := n.export(t, fork, dir)
	var got []string
	for _, c := range changesOf(t, dir, sum.ID) {
		got = append(got, c.Database+" "+*c.New[0].Value)
	}
	slices.Sort(got)
	if want := []string{"euc_jp cafe", "latin1 café", "mule_internal cafe", "sql_ascii café", "sql_ascii \ufffd"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	if len(sum.Sequences) != 1 || sum.Sequences[0].Name != "≒" || sum.Sequences[0].Last != 7 {
		t.Errorf("the sequences are %v", sum.Sequences)
	}
	if missing := strings.Join(sum.Missing, "; "); sum.Physical == "" || !strings.Contains(missing, "sql_ascii") || !strings.Contains(missing, "win1252") {
		t.Errorf("the copy is %q, and the export lacks: %s", sum.Physical, missing)
	}
}

func TestOwnersSettingsDoNotReachOurSessions(t *testing.T) {
	t.Parallel()
	n, ctx := newAttacked(t, "127.62.3.81"), ctxOf(t)
	n.asApp(t, `create table "ā" (list text[], part xml, day date)`)
	fork := n.forkHere(t)
	n.asApp(t, `insert into "ā" values (array[null], 'a<b/>', '2026-01-02')`)
	var hostile string
	for _, s := range []string{"client_encoding = 'SJIS'", "standard_conforming_strings = off", "array_nulls = off", "xmloption = document",
		"datestyle = 'German'", "quote_all_identifiers = on", "default_transaction_read_only = on", "exit_on_error = on",
		"default_transaction_isolation = serializable", "synchronous_commit = off", "local_preload_libraries = missing", "role = app"} {
		hostile += "alter database postgres set " + s + ";"
	}
	n.asApp(t, hostile)

	dir := t.TempDir()
	sum := n.export(t, fork, dir)
	lost := changesOf(t, dir, sum.ID)[0]
	lost.At = lost.At.Add(time.Second) // Apply would skip this node's own transaction
	line, err := json.Marshal(lost)
	must(t, err)
	r, err := divergence.Apply(ctx, sum, bytes.NewReader(line), n.Divergence.Writer, divergence.Options{Commit: true})
	if err != nil || r.Applied != 1 {
		t.Errorf("%d applied, conflicts %v, error %v", r.Applied, conflictsOf(r), err)
	}
	c, err := n.Divergence.Writer(ctx, "postgres", nil)
	must(t, err)
	defer c.Close(ctx)
	var fromOwner []string
	must(t, c.QueryRow(ctx, "select array(select name from pg_settings where source = 'database')").Scan(&fromOwner))
	if len(fromOwner) > 0 {
		t.Errorf("the session has the owner's %v", fromOwner)
	}
	var dump bytes.Buffer
	_, err = n.Setup.Dump(ctx, &dump)
	must(t, err)
	if got := strings.Count(dump.String(), "{NULL}\ta<b/>\t2026-01-02\n"); got != 2 || !strings.Contains(dump.String(), `COPY public."ā"`) {
		t.Errorf("the dump has the row %d times, want 2:\n%s", got, &dump)
	}
}

func TestPinnedSettingsDoNotHideThoseOfTheCluster(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.84")
	want := cluster.PostgresSettings{"timezone": "Europe/Berlin", "statement_timeout": "30s", "work_mem": "8MB"}
	r, err := n.Settings.ApplyShared(ctxOf(t), want)
	if err != nil || !maps.Equal(r.Values, want) {
		t.Errorf("got %v, %v; want %v", r.Values, err, want)
	}
	if c := r.Compared; c["timezone"] != "Europe/Berlin" || c["search_path"] != `"$user", public` || len(c) != 7 {
		t.Errorf("the settings to compare are %q", c)
	}
	n.sql(t, "alter system set default_transaction_read_only = yes")
	if r, err := n.Settings.ApplyShared(ctxOf(t), want); err != nil || r.Compared["default_transaction_read_only"] != "on" {
		t.Errorf("a read-only server reports %q, %v", r.Compared, err)
	}
	// PostgreSQL takes this zone on its command line. In a file it is a syntax error.
	if n.Settings.CheckShared(ctxOf(t), cluster.PostgresSettings{"timezone": `<A\'B>1`}) == nil {
		t.Error("a value with a backslash passes")
	}
	if _, err := n.Settings.ApplyShared(ctxOf(t), cluster.PostgresSettings{"work_mem": "64", "temp_file_limit": "0"}); err != nil {
		t.Errorf("with little memory and no temporary files: %v", err)
	}
	if _, err := n.Setup.Dump(ctxOf(t), new(bytes.Buffer)); err != nil {
		t.Errorf("with little memory and no temporary files: %v", err)
	}
}

// The client encodings of these databases cannot hold their text.
func TestDumpKeepsTextOfEveryEncoding(t *testing.T) {
	t.Parallel()
	n, ctx := newPrimary(t, pgtest.NewCA(t), "node-a", "127.62.3.85"), ctxOf(t)
	values := map[string]string{"utf8": "ā¥", "win1252": "caf\xe9\x81"}
	for name, value := range values {
		n.sql(t, "create database "+name+" template template0 locale 'C' encoding "+name)
		n.sqlIn(t, name, "create table t as select '"+value+"' x")
	}
	n.sql(t, "alter database utf8 set client_encoding = 'SJIS'; alter database win1252 set client_encoding = 'UTF8'")
	var dump bytes.Buffer
	locale, err := n.Setup.Dump(ctx, &dump)
	must(t, err)
	scratch, err := n.NewScratch(n.Instance.DataDir+".loaded", 0)
	must(t, err)
	defer scratch.Close()
	must(t, scratch.Load(ctx, locale, &dump))
	for name, value := range values {
		var table strings.Builder
		must(t, scratch.DumpTable(ctx, name, "t", &table))
		if !strings.Contains(table.String(), "\n"+value+"\n") {
			t.Errorf("database %s lacks %q:\n%s", name, value, &table)
		}
		// Without it, a database of another encoding would not convert the text.
		if set := "SET client_encoding = '" + strings.ToUpper(name) + "';"; !strings.Contains(table.String(), set) {
			t.Errorf("the table of %s lacks %q:\n%s", name, set, &table)
		}
	}
}

func TestAlterSystemOfAPinnedSettingIsReported(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	n.sql(t, "alter system set timezone = 'Asia/Tokyo'")
	r, err := n.Settings.ApplyShared(ctxOf(t), cluster.PostgresSettings{"timezone": "Europe/Paris"})
	if must(t, err); !strings.Contains(r.Problem, "overrides the cluster's timezone") {
		t.Errorf("the problem is %q", r.Problem)
	}
}
