package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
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

// maxMismatches is how many collations CheckCollations names. Its text is part of the node's
// report, which other nodes read only up to 1 MiB.
const maxMismatches = 5

// CheckCollations describes the collations whose sort order on this host may differ from the
// indexes, and how to fix that. A database that this host cannot open counts too. It returns "" if
// there are none. A database that it cannot check is an error only if the others are in order.
func (m *Monitor) CheckCollations(ctx context.Context) (string, error) {
	var list []database
	err := m.sessions.pool.with(ctx, func(c *pgx.Conn) (err error) {
		list, err = databasesOn(ctx, c)
		return err
	})
	if err != nil {
		return "", fmt.Errorf("check collations: %w", err)
	}
	var all []string
	var errs []error
	for _, d := range list {
		found, err := m.collationMismatches(ctx, d.name)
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
			errs = append(errs, fmt.Errorf("check the collations of database %s: %w", d.name, err))
		}
		all = append(all, found...)
	}
	if len(all) == 0 {
		return "", errors.Join(errs...)
	}
	if more := len(all) - maxMismatches; more > 0 {
		all = append(all[:maxMismatches], fmt.Sprintf("%d more", more))
	}
	return "queries may miss rows, and unique indexes may admit duplicates: " + strings.Join(all, "; ") +
		". Install the same release of the operating system on all hosts. If that is a new one, run REINDEX DATABASE on the " +
		"active node, then ALTER DATABASE ... REFRESH COLLATION VERSION and ALTER COLLATION ... REFRESH VERSION", nil
}

func (m *Monitor) collationMismatches(ctx context.Context, database string) ([]string, error) {
	c, err := m.sessions.connectTo(ctx, m.cfg.SocketDir, database)
	if err != nil {
		return nil, err
	}
	defer discard(c)
	rows, err := c.Query(ctx, collationsSQL)
	if err != nil {
		return nil, err
	}
	return pgx.CollectRows(rows, pgx.RowTo[string])
}
