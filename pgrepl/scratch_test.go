package pgrepl_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Replace can be repeated, but does not take a deleted directory for one that is in place.
func TestReplaceNeedsThePreparedDirectory(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.1")
	with, keepAs := n.Instance.DataDir+".restore", n.Instance.DataDir+".before"
	replace := func() error { return n.Copier.Replace(ctxOf(t), with, keepAs, func() error { return nil }) }
	if replace() == nil {
		t.Error("Replace succeeded without a prepared directory")
	}
	must(t, os.Mkdir(with, 0o700))
	must(t, replace())
	must(t, replace())
}

// dumpOf15 has the format of pg_dumpall 15. The application chooses names, comments and rows, so
// they may look like statements.
const dumpOf15 = `CREATE ROLE "it's ""odd""
CREATE ROLE postgres;
GRANT a TO b GRANTED BY c;
";
CREATE ROLE owner;
ALTER ROLE owner WITH CREATEROLE;
CREATE ROLE postgres;
CREATE ROLE ro;
COMMENT ON ROLE ro IS '"
GRANT a TO b GRANTED BY c;
-- Databases
';
CREATE ROLE "u GRANTED BY x;";
-- User Config "it's ""
GRANT ro TO "it's ""odd""
CREATE ROLE postgres;
GRANT a TO b GRANTED BY c;
" WITH ADMIN OPTION GRANTED BY owner;
GRANT ro TO "u GRANTED BY x;" GRANTED BY owner;
GRANT ro TO owner GRANTED BY "u GRANTED BY x;";
-- Databases
CREATE TABLE public.t (x text);
COPY public.t FROM stdin;
GRANT row TO b GRANTED BY c;
\.
INSERT INTO public.t SELECT shobj_description('ro'::regrole, 'pg_authid');
INSERT INTO public.t SELECT concat_ws('|', pg_get_userbyid(member), admin_option, grantor::regrole)
	FROM pg_auth_members WHERE roleid = 'ro'::regrole;
`

// Since version 16, a grantor needs the admin option on the role. Before, CREATEROLE was enough.
func TestLoadDropsTheGrantorsOfVersion15(t *testing.T) {
	t.Parallel()
	n, ctx := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.21"), ctxOf(t)
	scratch, err := n.NewScratch(n.Instance.DataDir+".loaded", 0)
	must(t, err)
	defer scratch.Close()
	must(t, scratch.Load(ctx, pgrepl.Locale{Encoding: "UTF8", Collate: "C", CType: "C"}, strings.NewReader(dumpOf15)))
	var table strings.Builder
	must(t, scratch.DumpTable(ctx, "postgres", "t", &table))
	for _, row := range []string{
		`GRANT row TO b GRANTED BY c;`,
		`"\nGRANT a TO b GRANTED BY c;\n-- Databases\n`,
		`it's "odd"\nCREATE ROLE postgres;\nGRANT a TO b GRANTED BY c;\n|t|postgres`,
		`u GRANTED BY x;|f|postgres`,
		`owner|f|postgres`,
	} {
		if !strings.Contains(table.String(), "\n"+row+"\n") {
			t.Errorf("the row %s is missing:\n%s", row, &table)
		}
	}
}

// One statement writes without end. The server must not wait for it.
func TestLoadStopsBeforeTheDiskIsFull(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return
	}
	n, disk := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.187"), pgtest.Dir(t)
	must(t, syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=320m,mode=755"))
	defer syscall.Unmount(disk, syscall.MNT_DETACH)
	scratch, err := n.NewScratch(disk+"/loaded", 0)
	must(t, err)
	defer scratch.Close()
	err = scratch.Load(ctxOf(t), pgrepl.Locale{Encoding: "UTF8", Collate: "C", CType: "C"}, strings.NewReader(
		"CREATE ROLE postgres;\n-- Databases\nCREATE TABLE public.t AS SELECT generate_series(1, 1e9), repeat('x', 1000);\n"))
	if !errors.Is(err, pgrepl.ErrNoSpace) {
		t.Errorf("got %v, want ErrNoSpace", err)
	}
	var fs syscall.Statfs_t
	must(t, syscall.Statfs(disk, &fs))
	if free := int64(fs.Bavail) * fs.Bsize; cluster.IsFull(free, true) {
		t.Errorf("only %d MB are free", free>>20)
	}
}

// load loads a dump into a scratch directory.
func (n *node) load(t *testing.T, l pgrepl.Locale, dump io.Reader) *pgrepl.Scratch {
	t.Helper()
	scratch, err := n.NewScratch(n.Instance.DataDir+".loaded", 0)
	must(t, err)
	t.Cleanup(scratch.Close)
	must(t, scratch.Load(ctxOf(t), l, dump))
	return scratch
}

// wantRow checks that the table t of a database has a row.
func wantRow(t *testing.T, scratch *pgrepl.Scratch, database, row string) {
	t.Helper()
	var table strings.Builder
	must(t, scratch.DumpTable(ctxOf(t), database, "t", &table))
	if !strings.Contains(table.String(), "\n"+row+"\n") {
		t.Errorf("database %s lacks the row %q:\n%s", database, row, &table)
	}
}

// Only the server that is dumped has the locale.
func TestDumpKeepsMoneyOfEveryLocale(t *testing.T) {
	t.Parallel()
	n, locales := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.22"), pgtest.Dir(t)
	if out, err := exec.Command("localedef", "-i", "de_DE", "-f", "ISO-8859-15", locales+"/de_XX").CombinedOutput(); err != nil {
		t.Fatalf("create a locale: %v: %s", err, out)
	}
	n.Env = []string{"LOCPATH=" + locales}
	activate(t, n)
	n.sql(t, "alter system set lc_monetary = 'de_XX'")
	n.Instance.Stop(t)
	n.Instance.Start(t)
	n.sqlIn(t, "postgres", "create table t as select '1.234,56'::money")
	n.sql(t, "create database shop")
	n.sqlIn(t, "shop", "create table t as select '7,89'::money; alter database shop set lc_monetary = 'C.UTF-8'")

	var dump bytes.Buffer
	locale, err := n.Setup.Dump(ctxOf(t), &dump)
	must(t, err)
	scratch := n.load(t, locale, &dump)
	wantRow(t, scratch, "postgres", "$1,234.56")
	wantRow(t, scratch, "shop", "$7.89")
}

func TestDumpRefusesAClosedDatabase(t *testing.T) {
	t.Parallel()
	n := newPrimary(t, pgtest.NewCA(t), "node-a", "127.71.6.29")
	n.sql(t, "create database shop allow_connections false")
	if _, err := n.Setup.Dump(ctxOf(t), &bytes.Buffer{}); err == nil || !strings.Contains(err.Error(), "shop") {
		t.Errorf("got %v, want an error that names the database", err)
	}
}

// An older dump has money in the format of its database.
func TestLoadPinsMoneyOnlyIfTheDumpHas(t *testing.T) {
	t.Parallel()
	const dump = `-- Databases
ALTER DATABASE postgres SET lc_monetary = 'C.UTF-8';
\connect postgres
CREATE TABLE public.t AS SELECT current_setting('lc_monetary');
`
	for isPinned, want := range map[bool]string{false: "C.UTF-8", true: "C"} {
		n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.23")
		locale := pgrepl.Locale{Encoding: "UTF8", Collate: "C", CType: "C", HasPinnedMoney: isPinned}
		wantRow(t, n.load(t, locale, strings.NewReader(dump)), "postgres", want)
	}
}

// The settings of the database postgres must not reach the other databases.
func TestLoadRefreshesViewsWithTheServersSettings(t *testing.T) {
	t.Parallel()
	n, ctx := newPrimary(t, pgtest.NewCA(t), "node-a", "127.71.6.24"), ctxOf(t)
	_, err := n.Settings.ApplyShared(ctx, cluster.PostgresSettings{"timezone": "Europe/Berlin"})
	must(t, err)
	n.sql(t, "alter system set default_text_search_config = german")
	for _, database := range []string{"own", "shop"} {
		n.sql(t, "create database "+database)
		n.sqlIn(t, database, `create materialized view v as select extract(hour from timestamptz '2026-01-01 00:00Z'), to_tsvector('Katzen')`)
	}
	n.sql(t, "alter database postgres set timezone = 'America/Lima'; alter database own set timezone = 'Asia/Tokyo'")
	var dump bytes.Buffer
	locale, err := n.Setup.Dump(ctx, &dump)
	must(t, err)
	dump.WriteString("\\connect own\ncreate table public.t as table public.v;\n\\connect shop\ncreate table public.t as table public.v;\n")
	scratch := n.load(t, locale, &dump)
	wantRow(t, scratch, "own", "9\t'katz':1")
	wantRow(t, scratch, "shop", "1\t'katz':1")
}

func TestLoadKeepsDataChecksumsAndICU(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.71", pgtest.DataChecksums)
	activate(t, n)
	n.sqlIn(t, "template1", "drop database postgres with (force)")
	n.sqlIn(t, "template1", "create database postgres template template0 locale_provider icu icu_locale 'sv'")
	n.sqlIn(t, "template1", "create database libc template template0 locale 'C'")
	var dump bytes.Buffer
	locale, err := n.Setup.Dump(ctxOf(t), &dump)
	must(t, err)
	for _, database := range []string{"postgres", "libc"} {
		dump.WriteString("\\connect " + database + `
			create table public.t as select current_setting('data_checksums'), string_agg(x, '' order by x)
			from unnest('{ä,Z,a}'::text[]) x;
`)
	}
	scratch := n.load(t, locale, &dump)
	wantRow(t, scratch, "postgres", "on\taZä")
	wantRow(t, scratch, "libc", "on\tZaä")
}

func TestDumpTableHasThePartitions(t *testing.T) {
	t.Parallel()
	const dump = `-- Databases
CREATE SCHEMA old;
CREATE TABLE public.t (n int) PARTITION BY RANGE (n);
CREATE TABLE public.low PARTITION OF public.t FOR VALUES FROM (0) TO (10);
CREATE TABLE public.rest PARTITION OF public.t DEFAULT PARTITION BY LIST (n);
CREATE TABLE old."Ā*.""
x" PARTITION OF public.rest DEFAULT;
INSERT INTO public.t VALUES (1), (11);
CREATE TABLE public."no identifier" AS SELECT 21;
CREATE DATABASE inherited;
\connect inherited
CREATE TABLE public.t (n int);
CREATE TABLE public.child () INHERITS (public.t);
CREATE TABLE public.grandchild () INHERITS (public.child);
INSERT INTO public.grandchild VALUES (31);
`
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.172")
	scratch := n.load(t, pgrepl.Locale{Encoding: "UTF8", Collate: "C", CType: "C"}, strings.NewReader(dump))
	wantRow(t, scratch, "postgres", "1")
	wantRow(t, scratch, "postgres", "11")
	wantRow(t, scratch, "inherited", "31")
	must(t, scratch.DumpTable(ctxOf(t), "postgres", "no identifier", io.Discard))
}

// With libpam-tmpdir, the TMPDIR of an operator's command is closed to PostgreSQL's user.
func TestScratchAvoidsAClosedTMPDIR(t *testing.T) {
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.169")
	closed := filepath.Join(pgtest.Dir(t), "closed")
	must(t, os.Mkdir(closed, 0))
	t.Setenv("TMPDIR", closed)
	scratch, err := n.NewScratch(n.Instance.DataDir+".loaded", 0)
	must(t, err)
	scratch.Close()
}

// A backup may lack the database postgres. A wait for it would never end.
func TestScratchFailsWithoutTheDatabasePostgres(t *testing.T) {
	t.Parallel()
	const dump = `-- Databases
\connect template1
CREATE ROLE understudy SUPERUSER LOGIN;
DROP DATABASE postgres WITH (FORCE);
`
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.173")
	scratch, err := n.NewScratch(n.Instance.DataDir+".loaded", 0)
	must(t, err)
	defer scratch.Close()
	err = scratch.Load(ctxOf(t), pgrepl.Locale{Encoding: "UTF8", Collate: "C", CType: "C"}, strings.NewReader(dump))
	if err == nil || !strings.Contains(err.Error(), `database "postgres" does not exist`) {
		t.Errorf("got %v, want the server's refusal", err)
	}
}

// A restore writes a file for each timeline that it skips, which can take minutes.
func TestRecoveryStopsSkippingTimelinesWhenCanceled(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.188")
	scratch, err := n.NewScratch(n.Instance.DataDir+".restore", 0)
	must(t, err)
	defer scratch.Close()
	dir := filepath.Join(scratch.DataDir, "pg_wal")
	must(t, os.Mkdir(dir, 0o700))
	must(t, os.Chmod(dir, 0o777))
	ctx, cancel := context.WithCancel(ctxOf(t))
	cancel()
	_, err = scratch.RecoverToCommit(ctx, pgrepl.Recovery{Timeline: 1}, 0, 10)
	if written, _ := os.ReadDir(dir); !errors.Is(err, context.Canceled) || len(written) > 0 {
		t.Errorf("it wrote %d files, and ended with %v", len(written), err)
	}
}

// A server that is told to stop exits with status 0, like one that has reached its target.
func TestCanceledReplayFails(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.241")
	scratch := n.load(t, pgrepl.Locale{Encoding: "UTF8", Collate: "C", CType: "C"}, strings.NewReader("-- Databases\n"))
	for name, replay := range map[string]func(context.Context, pgrepl.Recovery) error{
		"as a standby": func(ctx context.Context, r pgrepl.Recovery) error {
			return scratch.RecoverAsStandby(ctx, r, 1<<40)
		},
		"to a commit": func(ctx context.Context, r pgrepl.Recovery) error {
			_, err := scratch.RecoverToCommit(ctx, r, 0, 2)
			return err
		},
	} {
		const hang = `echo 'restored log file "first"' >&2; sleep 600`
		ctx, cancel := context.WithCancel(ctxOf(t))
		err := replay(ctx, pgrepl.Recovery{Timeline: 1, Command: hang, Progress: func(string) { cancel() }})
		cancel()
		if !errors.Is(err, context.Canceled) {
			t.Errorf("%s: got %v, want the context's error", name, err)
		}
	}
}

// The tablespace's directory is in use on this host, and no cluster starts with a tablespace.
func TestLoadMovesTablespacesIntoTheDataDirectory(t *testing.T) {
	t.Parallel()
	n, dir := newPrimary(t, pgtest.NewCA(t), "node-a", "127.71.6.72"), pgtest.Dir(t)
	n.Own(t, dir)
	n.sql(t, "create tablespace fast location '"+dir+"'")
	n.sql(t, "create database shop tablespace fast")
	n.sqlIn(t, "shop", "create table t as select 1; alter database shop set default_tablespace = fast")
	n.sqlIn(t, "postgres", "create table t tablespace fast as select 2")
	var dump bytes.Buffer
	locale, err := n.Setup.Dump(ctxOf(t), &dump)
	must(t, err)
	scratch := n.load(t, locale, &dump)
	wantRow(t, scratch, "shop", "1")
	wantRow(t, scratch, "postgres", "2")
}
