package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// database exports the changes of one database.
func (e *exporter) database(ctx context.Context, d database) error {
	c, err := e.connect(ctx, d.name)
	if err != nil {
		return err
	}
	defer discard(c)
	if err := convertToUTF8(ctx, c); err != nil {
		return err
	}
	if c.PgConn().ParameterStatus("server_encoding") == "SQL_ASCII" {
		e.sum.SQLASCII = append(e.sum.SQLASCII, d.name)
	}
	if e.sum.DatabaseOIDs == nil {
		e.sum.DatabaseOIDs = map[string]uint32{}
	}
	e.sum.DatabaseOIDs[d.name] = uint32(d.oid)
	e.notUTF8 = false
	for _, read := range []func(context.Context, *pgx.Conn, database) error{e.rows, e.sequences, e.schema} {
		if err := read(ctx, c, d); isUntranslatable(err) {
			e.notUTF8 = true
		} else if err != nil {
			return err
		}
	}
	if e.notUTF8 {
		e.missing("database %q has text that cannot be converted to UTF-8", d.name)
	}
	return nil
}

// convertToUTF8 makes the server convert text, if its encoding has a conversion. Two names can then
// look alike, so the caller must not send a name back.
func convertToUTF8(ctx context.Context, c *pgx.Conn) error {
	if encoding := c.PgConn().ParameterStatus("server_encoding"); encoding == "SQL_ASCII" || encoding == "MULE_INTERNAL" {
		return nil
	}
	_, err := c.Exec(ctx, "set client_encoding = 'UTF8'")
	return err
}

func isUntranslatable(err error) bool {
	const noEquivalent, invalidBytes = "22P05", "22021"
	return hasState(err, noEquivalent, invalidBytes)
}

// layout describes a table as the catalogs show it at the end of WAL.
type layout struct {
	kind    string   // relkind: r, p or m
	full    bool     // the whole old row is logged
	key     []string // columns that identify a row; empty if the table has no key
	columns []divergence.Column

	generated, alwaysIdentity []string // see divergence.Change
}

const layoutSQL = `select n.nspname, c.relname, c.relkind::text, c.relreplident = 'f',
	array(select a.attname::text from pg_index i, unnest(i.indkey) with ordinality k(attnum, n)
		join pg_attribute a on a.attrelid = c.oid and a.attnum = k.attnum
		where i.indrelid = c.oid and i.indimmediate and k.n <= i.indnkeyatts
		and case c.relreplident when 'i' then i.indisreplident else i.indisprimary end order by k.n),
	array(select a.attname::text from pg_attribute a where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped order by a.attnum),
	array(select format_type(a.atttypid, null) from pg_attribute a where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped order by a.attnum),
	array(select a.attname::text from pg_attribute a where a.attrelid = c.oid and a.attgenerated <> '' and not a.attisdropped order by a.attnum),
	array(select a.attname::text from pg_attribute a where a.attrelid = c.oid and a.attidentity = 'a' and not a.attisdropped order by a.attnum)
	from pg_class c join pg_namespace n on n.oid = c.relnamespace
	where c.relkind in ('r', 'p', 'm') and c.oid >= 16384 and n.nspname !~ '^pg_'`

func layouts(ctx context.Context, c *pgx.Conn) (map[[2]string]layout, error) {
	rows, err := c.Query(ctx, layoutSQL)
	if err != nil {
		return nil, err
	}
	all := map[[2]string]layout{}
	var schema, name string
	var l layout
	var names, types []string
	_, err = pgx.ForEachRow(rows, []any{&schema, &name, &l.kind, &l.full, &l.key, &names, &types, &l.generated, &l.alwaysIdentity}, func() error {
		l.columns = make([]divergence.Column, len(names))
		for i := range names {
			l.columns[i] = divergence.Column{Name: names[i], Type: types[i]}
		}
		all[[2]string{schema, name}] = l
		return nil
	})
	return all, err
}

// rows decodes what the slot of a database holds.
func (e *exporter) rows(ctx context.Context, c *pgx.Conn, d database) error {
	if !d.usable() {
		return nil
	}
	e.held[uint32(d.oid)] = lsnOrZero(d.confirmed)
	tables, err := layouts(ctx, c)
	if err != nil {
		return err
	}
	rows, err := c.Query(ctx, `select lsn::text, xid::text::bigint, data from pg_logical_slot_peek_changes($1, null, null)`, d.slot)
	if err != nil {
		return err
	}
	var xid int64
	var lsn, text string
	decoded := map[uint32]int{} // rows by transaction
	unlisted := unlistedCommits{after: e.Fork, end: e.end}
	_, err = pgx.ForEachRow(rows, []any{&lsn, &xid, &text}, func() error {
		commit, ok := e.byXID[uint32(xid)]
		if !ok {
			unlisted.add(lsn, text)
			return nil
		}
		e.seen[commit.XID] = true
		row, ok, err := divergence.ParseRow(text)
		if err != nil || !ok {
			return err
		}
		e.notUTF8 = e.notUTF8 || !utf8.ValidString(text)
		if tables[row.Tables[0]].kind != "m" {
			decoded[commit.XID]++
		}
		for _, table := range row.Tables {
			if tables[table].kind == "m" || table == divergence.AppliedTable {
				continue // a materialized view, or our own table
			}
			if table[0] == JobsSchema && (table != divergence.JobTable || row.Op != divergence.Insert) {
				continue // only a new job is the application's write; the rest would attach to other jobs
			}
			change := divergence.Change{XID: commit.XID, At: commit.At, Database: d.name, Schema: table[0], Table: table[1],
				Op: row.Op, New: row.New, Unchanged: row.Unchanged, Generated: tables[table].generated, AlwaysIdentity: tables[table].alwaysIdentity}
			identify(&change, row, tables[table])
			if err := e.writer.Add(change); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("decode slot %s: %w", d.slot, err)
	}
	if unlisted.count > 0 {
		e.missing("%d transactions of database %q are in its slot, but pg_waldump did not list them", unlisted.count, d.name)
	}
	err = e.findRewrites(ctx, c, d, tables, decoded)
	if refused := (*pgconn.PgError)(nil); errors.As(err, &refused) { // the decoded rows are still good
		e.missing("ALTER TABLE may have rewritten a table of database %q; the check failed: %q", d.name, refused.Message)
		return nil
	}
	return err
}

// limitTempFiles lets the session's temporary files fill at most half of the free space, unless the
// operator has set a limit.
func (e *exporter) limitTempFiles(ctx context.Context, c *pgx.Conn) error {
	free, err := freeSpace(e.cfg.DataDir)
	if err != nil {
		return err
	}
	_, err = c.Exec(ctx, `select set_config('temp_file_limit', $1, false)
		where current_setting('temp_file_limit') = '-1'`, fmt.Sprintf("%dkB", min(free/2>>10, math.MaxInt32)))
	return err
}

// findRewrites reports the transactions in which ALTER TABLE rewrote rows. Their values can be new,
// as with SET LOGGED or USING. The slot prints them only on request, and then like inserts. So this
// decodes again, and compares the numbers of rows. VACUUM FULL and CLUSTER add no row to a slot.
func (e *exporter) findRewrites(ctx context.Context, c *pgx.Conn, d database, tables map[[2]string]layout,
	decoded map[uint32]int) error {
	var xids []int64
	for _, commit := range e.scan.Commits {
		if commit.ChangesSchema() && slices.Contains(commit.Databases(), uint32(d.oid)) {
			xids = append(xids, int64(commit.XID))
		}
	}
	if len(xids) == 0 {
		return nil
	}
	// The server first writes all rows to a file. As text they can be far larger than their WAL.
	if err := e.limitTempFiles(ctx, c); err != nil {
		return err
	}
	rows, err := c.Query(ctx, `select xid::text::bigint, data
		from pg_logical_slot_peek_changes($1, null, null, 'include-rewrites', 'on')
		where xid::text::bigint in (select unnest($2::bigint[]))`, d.slot, xids)
	if err != nil {
		return err
	}
	var xid int64
	var text string
	all := map[uint32]int{}
	_, err = pgx.ForEachRow(rows, []any{&xid, &text}, func() error {
		row, ok, err := divergence.ParseRow(text)
		if ok && tables[row.Tables[0]].kind != "m" {
			all[uint32(xid)]++
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("decode slot %s with rewrites: %w", d.slot, err)
	}
	maps.DeleteFunc(all, func(xid uint32, n int) bool { return n == decoded[xid] })
	if len(all) > 0 {
		e.missing("%d transactions of database %q rewrote a table with ALTER TABLE", len(all), d.name)
	}
	return nil
}

// unlistedCommits counts the decoded transactions that the scan lacks, although they changed rows
// and committed in its range. The scan rightly lacks those before the fork, and those without rows.
type unlistedCommits struct {
	after, end wal.LSN
	hasRows    bool // the current transaction
	count      int
}

// add processes a decoded line. The LSN of a COMMIT is where its record ends.
func (u *unlistedCommits) add(lsn, text string) {
	switch {
	case strings.HasPrefix(text, "table "):
		u.hasRows = true
	case strings.HasPrefix(text, "COMMIT"):
		if at := lsnOrZero(lsn); u.hasRows && u.after < at && at <= u.end {
			u.count++
		}
		u.hasRows = false
	}
}

// identify fills in which row a change affects. PostgreSQL prints the old row, or the old key if
// that changed, and omits NULL columns.
func identify(c *divergence.Change, row divergence.Row, l layout) {
	old := row.Old
	switch {
	case l.full && len(old) > 0:
		c.Old = withNulls(old, l.columns)
		c.Key = pick(c.Old, l.key)
	case len(old) > 0:
		c.Key = old
	case c.Op == divergence.Update, c.Op == divergence.Insert:
		c.Key = pick(c.New, l.key)
	}
}

// withNulls adds the NULL columns that PostgreSQL omitted.
func withNulls(old, all []divergence.Column) []divergence.Column {
	out := slices.Clone(old)
	for _, col := range all {
		if !slices.ContainsFunc(old, func(o divergence.Column) bool { return o.Name == col.Name }) {
			out = append(out, divergence.Column{Name: col.Name, Type: col.Type})
		}
	}
	return out
}

// pick returns the named columns, or nil if one is missing.
func pick(from []divergence.Column, names []string) []divergence.Column {
	var out []divergence.Column
	for _, name := range names {
		i := slices.IndexFunc(from, func(c divergence.Column) bool { return c.Name == name })
		if i < 0 {
			return nil
		}
		out = append(out, from[i])
	}
	return out
}

// sequences records the values of the sequences that were used after the fork.
func (e *exporter) sequences(ctx context.Context, c *pgx.Conn, d database) error {
	var nodes []int64
	for _, f := range e.scan.Sequences {
		if int64(f.Database) == d.oid {
			nodes = append(nodes, int64(f.Node))
		}
	}
	rows, err := c.Query(ctx, `select n.nspname, c.relname, c.oid from pg_class c
		join pg_namespace n on n.oid = c.relnamespace
		where c.relkind = 'S' and c.relpersistence = 'p' and pg_relation_filenode(c.oid)::bigint = any($1) order by 1, 2`, nodes)
	if err != nil {
		return err
	}
	type found struct {
		Schema, Name string
		OID          uint32
	}
	list, err := pgx.CollectRows(rows, pgx.RowToStructByPos[found])
	if err != nil {
		return err
	}
	for _, f := range list {
		seq := divergence.Sequence{Database: d.name, Schema: f.Schema, Name: f.Name}
		if err := readSequence(ctx, c, f.OID, &seq); err != nil {
			return fmt.Errorf("read sequence %s.%s: %w", f.Schema, f.Name, err)
		}
		e.notUTF8 = e.notUTF8 || !utf8.ValidString(f.Schema+"."+f.Name)
		e.sum.Sequences = append(e.sum.Sequences, seq)
	}
	return nil
}

// openSequenceSQL opens a cursor on the sequence with an OID. Its name stays on the server.
// pg_sequence_last_value would not do: it has no value for a sequence that is not called yet.
const openSequenceSQL = `do $$ declare c refcursor := 'state'; begin
	open c for execute 'select last_value, is_called from ' || '%d'::oid::regclass;
end $$`

func readSequence(ctx context.Context, c *pgx.Conn, oid uint32, into *divergence.Sequence) error {
	return pgx.BeginFunc(ctx, c, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, fmt.Sprintf(openSequenceSQL, oid)); err != nil {
			return err
		}
		return tx.QueryRow(ctx, "fetch state").Scan(&into.Last, &into.Called)
	})
}

// objectsSQL lists the existing objects that the given transactions created or changed.
const objectsSQL = `select distinct what from (
	select case relkind when 'v' then 'view' when 'm' then 'materialized view' when 'i' then 'index' when 'I' then 'index'
		when 'S' then 'sequence' when 'f' then 'foreign table' when 'c' then 'type' else 'table' end || ' ' || oid::regclass as what, xmin x
		from pg_class where relkind <> 't' and oid >= 16384
	union all select 'table ' || attrelid::regclass, xmin from pg_attribute where attrelid >= 16384 and attnum > 0
		and attrelid in (select oid from pg_class where relkind in ('r', 'p'))
	union all select 'function ' || oid::regprocedure, xmin from pg_proc where oid >= 16384
	union all select 'schema ' || nspname, xmin from pg_namespace
	union all select 'constraint ' || conname || ' of ' || conrelid::regclass, xmin from pg_constraint where conrelid <> 0
	union all select 'trigger ' || tgname || ' of ' || tgrelid::regclass, xmin from pg_trigger where not tgisinternal
	union all select 'extension ' || extname, xmin from pg_extension
	union all select 'role ' || rolname, xmin from pg_authid
	union all select 'database ' || datname, xmin from pg_database
	) t where x::text::bigint = any($1) order by what`

// schema records the transactions that changed the schema.
func (e *exporter) schema(ctx context.Context, c *pgx.Conn, d database) error {
	names := map[uint32]string{}
	rows, err := c.Query(ctx, `select pg_relation_filenode(oid)::bigint, relname from pg_class
		where relnamespace = 'pg_catalog'::regnamespace and relkind = 'r'`)
	if err != nil {
		return err
	}
	var node int64
	var name string
	if _, err := pgx.ForEachRow(rows, []any{&node, &name}, func() error { names[uint32(node)] = name; return nil }); err != nil {
		return err
	}
	for _, commit := range e.scan.Commits {
		if !commit.ChangesSchema() {
			continue
		}
		change := divergence.Schema{XID: commit.XID, At: commit.At, Catalogs: []string{}, Objects: []string{}}
		for _, f := range commit.Catalogs() {
			shared := f.Database == 0 && d.name == "postgres"
			if int64(f.Database) != d.oid && !shared {
				continue
			}
			if !shared {
				change.Database = d.name
			}
			catalog := names[f.Node]
			if catalog == "" {
				catalog = fmt.Sprintf("system table in file %d", f.Node)
			}
			change.Catalogs = append(change.Catalogs, catalog)
		}
		if len(change.Catalogs) == 0 {
			continue
		}
		if change.Objects, err = e.objects(ctx, c, commit); err != nil {
			return err
		}
		slices.Sort(change.Catalogs)
		e.sum.Schema = append(e.sum.Schema, change)
	}
	return nil
}

func (e *exporter) objects(ctx context.Context, c *pgx.Conn, commit divergence.Commit) ([]string, error) {
	xids := []int64{}
	for _, x := range commit.XIDs() {
		xids = append(xids, int64(x))
	}
	rows, err := c.Query(ctx, objectsSQL, xids)
	if err != nil {
		return nil, err
	}
	list, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if list == nil {
		list = []string{}
	}
	return list, err
}
