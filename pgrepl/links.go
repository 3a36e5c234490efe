package pgrepl

import (
	"fmt"
	"os"
	"path/filepath"
)

// linkGuide says how to repair a linked database, and the copies that lack it.
const linkGuide = `see "A node lacks a database" in docs/guides/troubleshooting.md`

// linkProblem describes a symbolic link in place of base, or of a database's folder, or returns "".
// pg_basebackup skips such a link, and succeeds.
func (d *DataDir) linkProblem() (problem string) {
	_ = d.user.Do(func() error {
		if link := findLink(filepath.Join(d.cfg.DataDir, "base")); link != "" {
			target, _ := os.Readlink(link)
			problem = fmt.Sprintf("%q is a symbolic link to %q, so every clone lacks the data behind it", link, target)
		}
		return nil
	})
	return problem
}

func findLink(base string) string {
	if isLink(base) {
		return base
	}
	entries, _ := os.ReadDir(base)
	for _, e := range entries {
		if e.Type()&os.ModeSymlink != 0 && e.Name() != "pgsql_tmp" { // no copy needs temporary files
			return filepath.Join(base, e.Name())
		}
	}
	return ""
}

// lostDatabaseSQL names a database whose files this node lacks, or returns "". It leaves out other
// tablespaces than pg_default (1663), and databases that are being dropped (-2).
const lostDatabaseSQL = `select coalesce(min(quote_ident(datname)), '') from pg_database
	where dattablespace = 1663 and datconnlimit <> -2
		and (pg_stat_file(format('base/%s/PG_VERSION', oid), true)).size is null`
