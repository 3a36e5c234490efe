package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// Divergence tracks the writes that a failover may discard, and exports them if it does.
type Divergence struct {
	cfg      *Config
	user     *systemUser
	sessions *sessions
	data     *DataDir
	access   *Access
}

// divergencePrefix plus a database's OID names that database's logical slot. The two underscores
// keep it apart from the slots of nodes.
const divergencePrefix = slotPrefix + "_divergence_"

const divergenceSlots = `from pg_replication_slots where slot_type = 'logical' and starts_with(slot_name, '` + divergencePrefix + `')`

// connectable is true for a row of pg_database that accepts sessions. An interrupted DROP DATABASE
// leaves an invalid database, which has the connection limit -2.
const connectable = `(datallowconn and datconnlimit <> -2)`

// databasesSQL lists the databases that clients can write to, each with its slot.
const databasesSQL = `select d.oid::bigint, d.datname, '` + divergencePrefix + `' || d.oid, coalesce(s.wal_status, ''),
	coalesce(s.confirmed_flush_lsn::text, '')
	from pg_database d left join pg_replication_slots s on s.slot_name = '` + divergencePrefix + `' || d.oid
	where ` + connectable + ` and not d.datistemplate order by d.oid`

// database is a database and its logical slot.
type database struct {
	oid       int64
	name      string
	slot      string
	status    string // wal_status of the slot; empty if there is no slot
	confirmed string // the slot holds the commits after this LSN
}

func (d database) usable() bool { return d.status != "" && d.status != "lost" }

func databasesOn(ctx context.Context, c *pgx.Conn) (list []database, err error) {
	rows, err := c.Query(ctx, databasesSQL)
	if err != nil {
		return nil, err
	}
	return pgx.CollectRows(rows, func(r pgx.CollectableRow) (d database, err error) {
		err = r.Scan(&d.oid, &d.name, &d.slot, &d.status, &d.confirmed)
		return d, err
	})
}

// slotTimeout limits the creation of a logical slot. Creation waits for running transactions, and
// forever for a prepared one.
const slotTimeout = 3 * time.Second

// Keep prepares the primary for a later Export. It creates a logical slot in every
// database, which holds the row changes since Advance, and recreates slots that lost
// their WAL. It sets REPLICA IDENTITY FULL on tables that have the default identity and no primary
// key, so that their updates and deletes identify the row.
//
// Call it after Promote and before clients are allowed, so that it misses nothing. A later call
// would also alter tables whose keys pg_restore has yet to add.
//
// It is idempotent. If a transaction blocks a step, it returns an error and leaves that step to the
// next call. Export detects by itself what a slot lacks. On a standby the error wraps ErrStandby.
func (dv *Divergence) Keep(ctx context.Context) (err error) {
	defer wrap(&err, "prepare divergence tracking")
	list, err := dv.databases(ctx)
	if err != nil {
		return err
	}
	var group errgroup.Group
	group.SetLimit(4) // each takes a connection, and the promotion needs some too
	errs := make([]error, len(list))
	for i, d := range list {
		group.Go(func() error {
			if err := dv.keepIn(ctx, d); err != nil {
				errs[i] = fmt.Errorf("database %s: %w", d.name, err)
			}
			return nil
		})
	}
	return errors.Join(group.Wait(), errors.Join(errs...))
}

// databases lists the databases of a primary, or returns ErrStandby.
func (dv *Divergence) databases(ctx context.Context) (list []database, err error) {
	err = dv.sessions.pool.with(ctx, func(c *pgx.Conn) error {
		var standby bool
		if err := c.QueryRow(ctx, "select pg_is_in_recovery()").Scan(&standby); err != nil {
			return err
		}
		if standby {
			return ErrStandby
		}
		list, err = databasesOn(ctx, c)
		return err
	})
	return list, err
}

// keepIn prepares one database. The slot comes first, so that it records what follows.
func (dv *Divergence) keepIn(ctx context.Context, d database) error {
	c, err := dv.sessions.connectTo(ctx, dv.cfg.SocketDir, d.name)
	if err != nil {
		return err
	}
	defer discard(c)
	if err := dv.ensureSlot(ctx, c, d); err != nil {
		return err
	}
	return setReplicaIdentity(ctx, c)
}

// ensureSlot creates d's slot if it is missing or lost. c must be connected to d.
func (dv *Divergence) ensureSlot(ctx context.Context, c *pgx.Conn, d database) error {
	if d.status == "lost" {
		if _, err := c.Exec(ctx, "select pg_drop_replication_slot($1)", d.slot); err != nil {
			return fmt.Errorf("drop slot: %w", err)
		}
		dv.cfg.Logger.Warn("the logical slot lost its WAL; unconfirmed row changes cannot be exported from it", "database", d.name)
	}
	if !d.usable() {
		if err := dv.checkSlotCanFinish(ctx); err != nil {
			return fmt.Errorf("create slot: %w", err)
		}
		ctx, cancel := context.WithTimeout(ctx, slotTimeout)
		_, err := c.Exec(ctx, "select pg_create_logical_replication_slot($1, 'test_decoding')", d.slot)
		cancel()
		if err != nil {
			return fmt.Errorf("create slot: %w", err)
		}
	}
	return nil
}

// checkSlotCanFinish fails if creating a slot would hang: while clients are denied, nobody can
// finish a prepared transaction.
func (dv *Divergence) checkSlotCanFinish(ctx context.Context) error {
	if open, _ := dv.access.clientsAllowed(); open {
		return nil
	}
	var prepared bool
	if err := dv.sessions.row(ctx, "select exists (select from pg_prepared_xacts)", nil, &prepared); err != nil || !prepared {
		return err
	}
	return errors.New("blocked by a prepared transaction")
}

// keylessSQL lists the tables whose updates and deletes would not identify the row. A deferrable
// primary key is no replica identity.
const keylessSQL = `select c.oid::regclass::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
	where c.relkind in ('r', 'p') and c.relpersistence = 'p' and c.relreplident = 'd' and c.oid >= 16384 and n.nspname !~ '^pg_'
	and not exists (select from pg_index i where i.indrelid = c.oid and i.indisprimary and i.indimmediate)
	and not exists (select from pg_depend x where x.objid = c.oid and x.classid = 'pg_class'::regclass and x.deptype = 'e')`

// identityTimeout limits setReplicaIdentity, because clients wait for it. An application may have
// created thousands of partitions since the last promotion.
const identityTimeout = 500 * time.Millisecond

// setReplicaIdentity sets REPLICA IDENTITY FULL where needed. It leaves a locked table to the next
// call, and all that remain after identityTimeout.
func setReplicaIdentity(ctx context.Context, c *pgx.Conn) error {
	rows, err := c.Query(ctx, keylessSQL)
	if err != nil {
		return err
	}
	tables, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return err
	}
	var errs []error
	began := time.Now()
	for i, table := range tables {
		if time.Since(began) > identityTimeout {
			errs = append(errs, fmt.Errorf("the replica identity of %d tables is left to the next promotion", len(tables)-i))
			break
		}
		err := pgx.BeginFunc(ctx, c, func(tx pgx.Tx) error {
			for _, sql := range []string{"set local lock_timeout = '50ms'; set local synchronous_commit = off",
				"select " + divergence.MarkSQL,
				"alter table " + table + " replica identity full"} {
				if _, err := tx.Exec(ctx, sql); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			errs = append(errs, fmt.Errorf("set replica identity of %s: %w", table, err))
		}
	}
	return errors.Join(errs...)
}

// Advance advances the logical slots to an LSN that every member has confirmed. Earlier
// changes can no longer be lost, so their WAL is released. It also creates missing slots, and drops
// those of databases that have become templates or accept no sessions. On a standby the error wraps
// ErrStandby.
func (dv *Divergence) Advance(ctx context.Context, to wal.LSN) error {
	list, err := dv.databases(ctx)
	if err != nil {
		return fmt.Errorf("advance the logical slots: %w", err)
	}
	var errs []error
	if err := dv.sessions.sql(ctx, `select pg_drop_replication_slot(slot_name) `+divergenceSlots+`
		and not active and datoid in (select oid from pg_database where datistemplate or not `+connectable+`)`); err != nil {
		errs = append(errs, fmt.Errorf("drop the logical slots of templates and closed databases: %w", err))
	}
	for _, d := range list {
		if d.usable() && lsnOrZero(d.confirmed) >= to {
			continue
		}
		if err := dv.advanceIn(ctx, d, to); err != nil {
			errs = append(errs, fmt.Errorf("advance the logical slots in database %s: %w", d.name, err))
		}
	}
	return errors.Join(errs...)
}

// advanceIn advances one slot, which requires a session in the slot's own database.
func (dv *Divergence) advanceIn(ctx context.Context, d database, to wal.LSN) error {
	c, err := dv.sessions.connectTo(ctx, dv.cfg.SocketDir, d.name)
	if err != nil {
		return err
	}
	defer discard(c)
	if !d.usable() {
		return dv.ensureSlot(ctx, c, d)
	}
	_, err = c.Exec(ctx, `select pg_replication_slot_advance(slot_name, least($2::text::pg_lsn, pg_current_wal_flush_lsn()))
		from pg_replication_slots where slot_name = $1 and not active`, d.slot, to.String())
	return err
}

// walEnd returns the server's end of WAL, and the oldest LSN that its logical slots need. On a
// standby the timeline is zero.
func walEnd(ctx context.Context, c *pgx.Conn) (end wal.Position, back wal.LSN, err error) {
	var lsn, timeline, oldest string
	err = c.QueryRow(ctx, `select case when r then pg_last_wal_replay_lsn() else pg_current_wal_flush_lsn() end::text,
		case when r then '' else substr(pg_walfile_name(pg_current_wal_flush_lsn()), 1, 8) end,
		coalesce((select min(restart_lsn)::text `+divergenceSlots+`), '') from pg_is_in_recovery() r`).Scan(&lsn, &timeline, &oldest)
	return wal.Position{Timeline: timelineOf(timeline), LSN: lsnOrZero(lsn)}, lsnOrZero(oldest), err
}

// Writer opens a session whose commits wait for the sync set, unlike understudy's other sessions.
// It connects even while clients are denied, so the caller must check that this node is active.
func (dv *Divergence) Writer(ctx context.Context, database string, settings map[string]string) (*pgx.Conn, error) {
	params := map[string]string{"synchronous_commit": "on"}
	maps.Copy(params, settings)
	return dv.sessions.dial(ctx, dv.cfg.SocketDir, database, params)
}
