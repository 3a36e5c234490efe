package divergence

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// foreignKey is a declared foreign key of the active node.
type foreignKey struct {
	Name              string
	Schema, Table     string
	ToSchema, ToTable string
	ViolationSQL      string // a query that returns a row if the key is violated
	GrantSQL          string // lets the role that stands in for a superuser read the referenced columns
}

// foreignKeysSQL lists the foreign keys from the tables in $1 and to the tables in $2, or from and
// to their partitioned ancestors. Like PostgreSQL's own check, the query for a key compares with
// the key's operators, and skips rows with a NULL and INHERITS children.
const foreignKeysSQL = `select conname::text, cn.nspname::text, c.relname::text, pn.nspname::text, p.relname::text,
	format('select array[true] from %s %s c where %s and not exists (select from %s %s p where %s) limit 1',
		case c.relkind when 'r' then 'only' end, c.oid::regclass, filled,
		case p.relkind when 'r' then 'only' end, p.oid::regclass, equal),
	case when (select rolsuper from pg_roles where oid = c.relowner) then
		format('grant usage on schema %1$I to %2$I; grant select (%3$s) on %4$s to %2$I',
			pn.nspname, 'understudy_apply_' || c.oid, referenced, p.oid::regclass) else '' end
	from pg_constraint
	join pg_class c on c.oid = conrelid join pg_namespace cn on cn.oid = c.relnamespace
	join pg_class p on p.oid = confrelid join pg_namespace pn on pn.oid = p.relnamespace,
	lateral (select string_agg(format('num_nulls(c.%I) = 0', ca.attname), ' and ') filled,
		string_agg(quote_ident(pa.attname), ', ') referenced,
		string_agg(format('p.%I::%s operator(%s.%s) c.%I::%s', pa.attname, format_type(oprleft, -1),
			oprnamespace::regnamespace, oprname, ca.attname, format_type(oprright, -1)), ' and ') equal
		from unnest(conkey, confkey, conpfeqop) k(own, other, op)
		join pg_attribute ca on ca.attrelid = c.oid and ca.attnum = own
		join pg_attribute pa on pa.attrelid = p.oid and pa.attnum = other
		join pg_operator o on o.oid = op) conditions
	where contype = 'f' and conparentid = 0 and exists (
		select from (select conrelid, unnest($1::text[]) union all select confrelid, unnest($2::text[])) t(side, name)
		where side = to_regclass(name) or side in (select pg_partition_ancestors(to_regclass(name))))
	order by 2, 3, 1`

// sameOwnerSQL reports whether two tables and all their partitions have one owner. All superusers
// count as one.
const sameOwnerSQL = `select array[count(distinct case when rolsuper then 0 else relowner end) = 1]
	from pg_class c join pg_roles r on r.oid = relowner, unnest(array[%s, %s]::regclass[]) t
	where c.oid = t or c.oid in (select relid from pg_partition_tree(t))`

// checkForeignKeys adds a risk for each foreign key that the applied changes may have violated, and
// that does not hold now.
func (a *applier) checkForeignKeys(ctx context.Context, db string) error {
	rows, err := a.tx.Query(ctx, foreignKeysSQL, slices.Collect(maps.Keys(a.gainedValues)), slices.Collect(maps.Keys(a.lostValues)))
	if err != nil {
		return err
	}
	keys, err := pgx.CollectRows(rows, pgx.RowToStructByPos[foreignKey])
	if err != nil {
		return err
	}
	for _, k := range keys {
		problem, err := a.checkForeignKey(ctx, k)
		var pg *pgconn.PgError
		if errors.As(err, &pg) && isConflict(pg) {
			problem, err = "cannot be checked: "+pg.Message, a.undoStatement(ctx)
		}
		if err != nil {
			return err
		}
		if problem != "" {
			a.report.Risks = append(a.report.Risks, fmt.Sprintf("the foreign key %s of %s.%s.%s %s", k.Name, db, k.Schema, k.Table, problem))
		}
	}
	return nil
}

// checkForeignKey returns what is wrong with a foreign key, or "". A query runs code that the
// owners of its tables have chosen, so both tables must have the same owner.
func (a *applier) checkForeignKey(ctx context.Context, k foreignKey) (problem string, err error) {
	from, to := Change{Schema: k.Schema, Table: k.Table}, Change{Schema: k.ToSchema, Table: k.ToTable}
	if _, err := a.asOwner(ctx, to, "select null"); err != nil { // for its locks, which keep the name
		return "", err
	}
	same, err := a.asOwner(ctx, from, fmt.Sprintf(sameOwnerSQL, literal(new(regclass(k.Schema, k.Table))), literal(new(regclass(k.ToSchema, k.ToTable)))))
	if err != nil {
		return "", err
	}
	if !slices.Equal(same, []bool{true}) {
		return "cannot be checked: its tables have different owners", nil
	}
	if k.GrantSQL != "" {
		if _, err := a.tx.Exec(ctx, k.GrantSQL, pgx.QueryExecModeSimpleProtocol); err != nil {
			return "", fmt.Errorf("let %s be checked: %s", k.Name, err.Error()) // not a conflict: there is no savepoint
		}
	}
	row, err := a.asOwner(ctx, from, k.ViolationSQL)
	if err != nil || row == nil {
		return "", err
	}
	return "is violated", nil
}
