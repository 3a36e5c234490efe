package pgrepl_test

import (
	"os"
	"strings"
	"testing"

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
