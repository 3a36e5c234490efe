package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/internal/logs"
)

// collationsSQL lists the collations in use whose recorded version is not the one of this host. The
// catalog is replicated, so every node compares itself with the host that built the indexes.
// The owner of a collation chooses its recorded version, which may have any length.
const collationsSQL = `with used as materialized (
		select 'the default collation' name, datcollversion recorded, pg_database_collation_actual_version(oid) actual
		from pg_database where datname = current_database()
		union all
		select 'collation ' || quote_ident(collname), collversion, pg_collation_actual_version(oid) from pg_collation
		where collversion is not null and oid in (select unnest(indcollation::oid[]) from pg_index))
	select format('%s of database %I has version %s here, not %s', name, current_database(), actual, left(recorded, 40))
	from used where recorded <> actual order by 1`

// extensionsSQL lists the extensions whose library this host lacks. Replay needs no library, so a
// standby works without it until it is promoted. Only a superuser can create such a function.
// PostgreSQL looks up a name without a slash in dynamic_library_path.
const extensionsSQL = `with libraries as materialized (
		select distinct extname, probin from pg_extension e
		join pg_depend d on refclassid = 'pg_extension'::regclass and refobjid = e.oid and deptype = 'e'
		join pg_proc p on classid = 'pg_proc'::regclass and objid = p.oid
		where probin ~ '^([$]libdir/|[^/]+$)' and current_setting('dynamic_library_path') = '$libdir')
	select format('extension %I of database %I needs %s', extname, current_database(), file)
	from libraries, pg_config, concat(setting, '/', regexp_replace(probin, '^[$]libdir/|\.so$', '', 'g'), '.so') file
	where name = 'PKGLIBDIR' and (pg_stat_file(file, true)).size is null order by 1`

// CheckCompatibility describes why this host would not serve the databases correctly, and how to
// fix that: it sorts text differently from the indexes, lacks the library of an extension, or
// cannot open a database. It returns "" if none of that is so. A database that it cannot check is
// an error only if the others are in order.
func (m *Monitor) CheckCompatibility(ctx context.Context) (string, error) {
	var list []database
	err := m.sessions.pool.with(ctx, func(c *pgx.Conn) (err error) {
		list, err = databasesOn(ctx, c)
		return err
	})
	if err != nil {
		return "", fmt.Errorf("check collations and extensions: %w", err)
	}
	var found mismatches
	var errs []error
	for _, d := range list {
		err := m.findMismatches(ctx, d.name, &found)
		var pgErr *pgconn.PgError
		refused := errors.As(err, new(*pgconn.ConnectError)) && errors.As(err, &pgErr)
		switch {
		case refused && pgErr.Code == "XX000": // a missing locale, a full disk or a damaged file
			remedy := "Check this host's disk"
			if pgErr.Routine == "CheckMyDatabase" || strings.Contains(pgErr.File, "locale") { // unlike the message, never translated
				remedy = "Install its locale on this host, and restart PostgreSQL"
			}
			return fmt.Sprintf("database %s refuses all sessions here. %s. PostgreSQL says: %s",
				d.name, remedy, strings.TrimRight(pgErr.Message+". "+pgErr.Detail, ". ")), nil
		case refused && (pgErr.Code == "3D000" || pgErr.Code == "55000"): // dropped, invalid or closed, on all nodes
		case err != nil:
			errs = append(errs, fmt.Errorf("check the collations and extensions of database %s: %w", d.name, err))
		}
	}
	if text := found.describe(); text != "" {
		return text, nil
	}
	return "", errors.Join(errs...)
}

// mismatches holds the rows of collationsSQL and extensionsSQL.
type mismatches struct{ collations, extensions []string }

// findMismatches adds those of one database to found.
func (m *Monitor) findMismatches(ctx context.Context, database string, found *mismatches) error {
	c, err := m.sessions.connectTo(ctx, m.cfg.SocketDir, database)
	if err != nil {
		return err
	}
	defer discard(c)
	collect := func(query string, list *[]string) error {
		rows, _ := c.Query(ctx, query) // rows has the error too
		lines, err := pgx.CollectRows(rows, pgx.RowTo[string])
		*list = append(*list, lines...)
		return err
	}
	return errors.Join(collect(collationsSQL, &found.collations), collect(extensionsSQL, &found.extensions))
}

func (m mismatches) describe() string {
	var parts []string
	if len(m.collations) > 0 {
		parts = append(parts, "queries may miss rows, and unique indexes may admit duplicates: "+firstMismatches(m.collations)+
			". Install the same release of the operating system on all hosts. If that is a new one, run REINDEX DATABASE on the "+
			"active node, then ALTER DATABASE ... REFRESH COLLATION VERSION and ALTER COLLATION ... REFRESH VERSION")
	}
	if len(m.extensions) > 0 {
		parts = append(parts, "queries fail, because a library is missing: "+firstMismatches(m.extensions)+
			". Install the extension's package on this host")
	}
	return strings.Join(parts, ". Also, ")
}

// maxMismatches is how many of each kind CheckCompatibility names. Its text is part of the node's
// report, which other nodes read only up to 1 MiB.
const maxMismatches = 5

func firstMismatches(all []string) string {
	return strings.Join(logs.CutList(all, maxMismatches), "; ")
}
