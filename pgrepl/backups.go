package pgrepl

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Backups is what backups need from the running server. PostgreSQL's own archiver stays off: a
// slot keeps WAL until it is archived, so no shutdown or promotion ever waits for a repository.
type Backups struct {
	// TransactionWait is how long Checksums waits for open transactions. Zero means five minutes.
	TransactionWait time.Duration

	cfg      *Config
	sessions *sessions
}

// archiveSlot exists on every manager, because any of them may have to archive the WAL that it has
// received as a standby. max_slot_wal_keep_size limits what it keeps.
const archiveSlot = slotPrefix + "archive"

// KeepWAL keeps the WAL from an LSN on. With zero it releases nothing.
func (b *Backups) KeepWAL(ctx context.Context, from wal.LSN) (err error) {
	defer wrap(&err, "keep WAL for the archive")
	const slot = `from pg_replication_slots where slot_name = '` + archiveSlot + `'`
	return b.sessions.with(ctx, func(c *pgx.Conn) error {
		var batch pgx.Batch
		batch.Queue(`select pg_drop_replication_slot(slot_name) ` + slot + ` and (wal_status = 'lost' or restart_lsn is null)`)
		batch.Queue(`select pg_create_physical_replication_slot('` + archiveSlot + `', true) where not exists (select ` + slot + `)`)
		batch.Queue(`select pg_replication_slot_advance(slot_name, $1) `+slot+` and restart_lsn < $1::pg_lsn
			and (not pg_is_in_recovery() or restart_lsn < pg_last_wal_replay_lsn())`, from.String())
		return c.SendBatch(ctx, &batch).Close()
	})
}

// ReleaseWAL undoes KeepWAL.
func (b *Backups) ReleaseWAL(ctx context.Context) error {
	return b.sessions.sql(ctx, `select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1`, archiveSlot)
}

// WALFile returns the path of a segment or a history file.
func (b *Backups) WALFile(name string) string { return filepath.Join(b.cfg.DataDir, "pg_wal", name) }

// IsDamaged reports whether the file of a complete segment has the wrong size, or does not begin
// with that segment's first page. It checks no record. A file that cannot be read proves nothing.
func (d *DataDir) IsDamaged(s backups.Segment) bool {
	files, isDamaged := walFiles{filepath.Join(d.cfg.DataDir, "pg_wal"), s.Timeline, s.Size}, false
	err := d.user.Do(func() error {
		info, err := os.Stat(filepath.Join(files.dir, s.Name()))
		if isDamaged = err == nil && info.Size() != int64(s.Size); err != nil || isDamaged {
			return err
		}
		page, err := files.readPage(s.Name(), s.Start)
		isDamaged = page == nil
		return err
	})
	return err == nil && isDamaged
}

// LastCommit returns a text that changes with every commit.
func (b *Backups) LastCommit(ctx context.Context) (mark string, err error) {
	err = b.sessions.row(ctx, `select c::text from pg_last_committed_xact() c`, nil, &mark)
	return mark, err
}

// CommitNothing commits an empty transaction, which waits for no standby. Recovery to an earlier
// time stops at that commit, and so proves that the archive lacks none before it.
func (b *Backups) CommitNothing(ctx context.Context) error {
	var xid string
	if err := b.sessions.row(ctx, `select pg_current_xact_id()::text`, nil, &xid); err != nil {
		return fmt.Errorf("commit an empty transaction: %w", err)
	}
	return nil
}

// SwitchWAL ends the current segment, and returns an LSN after all commits so far.
func (b *Backups) SwitchWAL(ctx context.Context) (wal.LSN, error) {
	var lsn string
	if err := b.sessions.row(ctx, `select pg_switch_wal()::text`, nil, &lsn); err != nil {
		return 0, fmt.Errorf("end the current WAL segment: %w", err)
	}
	return wal.ParseLSN(lsn)
}

const lockNotAvailable = "55P03"

// checksumBytes limits how much a drill reads on the primary.
const checksumBytes = 1 << 30

// Checksums describes the tables of every database on a primary, the smallest ones first, until it
// has read checksumBytes. A temporary logical slot ties each snapshot to an exact LSN.
func (b *Backups) Checksums(ctx context.Context) (all []backups.Checksums, err error) {
	defer wrap(&err, "compute checksums of the tables")
	var names []string
	if err := b.sessions.row(ctx, `select array_agg(datname::text order by pg_database_size(oid)) from pg_database
		where `+connectable+` and not datistemplate`, nil, &names); err != nil {
		return nil, err
	}
	budget := int64(checksumBytes)
	for _, name := range names {
		sums, err := b.checksumsOf(ctx, name, &budget)
		if err != nil {
			return nil, fmt.Errorf("database %s: %w", name, err)
		}
		all = append(all, sums)
	}
	return all, nil
}

func (b *Backups) checksumsOf(ctx context.Context, database string, budget *int64) (sums backups.Checksums, err error) {
	wait := cmp.Or(b.TransactionWait, 5*time.Minute)
	slot, err := b.sessions.dial(ctx, b.cfg.SocketDir, database, map[string]string{"replication": "database", "lock_timeout": fmt.Sprint(wait.Milliseconds())})
	if err != nil {
		return sums, err
	}
	defer discard(slot)
	createSlot := "CREATE_REPLICATION_SLOT drill_" + strings.ToLower(rand.Text()) + " TEMPORARY LOGICAL pgoutput (SNAPSHOT 'export')"
	created, err := slot.PgConn().Exec(ctx, createSlot).ReadAll()
	if hasState(err, lockNotAvailable) {
		return sums, fmt.Errorf("a transaction has been open for more than %s, and a drill must wait for its end; "+
			"find it by xact_start in pg_stat_activity", wait)
	}
	if err != nil {
		return sums, err
	}
	row := created[0].Rows[0] // name, LSN, snapshot
	sums = backups.Checksums{Database: database, Before: lsnOrZero(string(row[1]))}

	c, err := b.sessions.connectTo(ctx, b.cfg.SocketDir, database)
	if err != nil {
		return sums, err
	}
	defer discard(c)
	begin := "begin isolation level repeatable read read only; set transaction snapshot " + confQuote(string(row[2]))
	if _, err := c.PgConn().Exec(ctx, begin).ReadAll(); err != nil {
		return sums, err
	}
	sums.Tables, err = sumTables(ctx, c, budget)
	return sums, err
}

// tablesSQL measures the tables only if $1 is true, because that waits for their locks.
const tablesSQL = `select format('%I.%I', nspname, relname), c.oid, relfilenode,
		coalesce(case when $1 then pg_table_size(c.oid) end, 0) as size
	from pg_class c join pg_namespace n on n.oid = relnamespace
	where relkind = 'r' and relpersistence = 'p' and (c.oid >= 16384 or c.oid = 'pg_largeobject'::regclass) order by size`

// table is a row of tablesSQL.
type table struct {
	Name      string
	OID, File uint32
	Size      int64
}

// key returns the table's name in a form that survives JSON, whatever the database's encoding.
func (t table) key() string {
	if utf8.ValidString(t.Name) {
		return t.Name
	}
	return strconv.Quote(t.Name)
}

// sumTables reads tables in the open transaction of c, while their size fits into budget, if
// there is one. A table that has hit lock_timeout gets the checksum backups.Locked.
func sumTables(ctx context.Context, c *pgx.Conn, budget *int64) (map[string]backups.TableChecksum, error) {
	if _, err := c.Exec(ctx, "savepoint before_table"); err != nil {
		return nil, err
	}
	rows, _ := c.Query(ctx, tablesSQL, budget != nil) // CollectRows returns the error
	tables, err := pgx.CollectRows(rows, pgx.RowToStructByPos[table])
	if err != nil {
		return nil, err
	}
	sums := map[string]backups.TableChecksum{}
	for _, t := range tables {
		if budget != nil {
			if t.Size > *budget {
				break
			}
			*budget -= t.Size
		}
		sum, unchanged, err := sumTable(ctx, c, t)
		if err != nil {
			return nil, fmt.Errorf("table %s: %w", t.Name, err)
		}
		if unchanged {
			sums[t.key()] = sum
		}
		if _, err := c.Exec(ctx, "rollback to before_table"); err != nil { // releases the table's lock
			return nil, err
		}
	}
	return sums, nil
}

// unchangedSQL compares the catalog of the snapshot with the present one, which COPY and these
// functions see. has_column_privilege is null for a column that does not exist.
const unchangedSQL = `select (to_regclass($1) = $2::oid and $3 in (0, pg_relation_filenode($2::oid))
	and not exists (select from pg_attribute where attrelid = $2::oid and attnum > 0 and not attisdropped
		and has_column_privilege(attrelid, attnum, 'select') is null)
	and (select has_column_privilege(oid, (relnatts + 1)::int2, 'select') is null from pg_class where oid = $2::oid)) is true`

// sumTable reads a table with COPY, which runs no code of the table's owner. A query would: the
// planner evaluates index expressions, and the name may belong to a view by now.
//
// unchanged is false if the table was dropped, renamed, truncated or rewritten after the snapshot,
// or has gained or lost a column.
func sumTable(ctx context.Context, c *pgx.Conn, t table) (sum backups.TableChecksum, unchanged bool, err error) {
	var rows lineSum
	tag, err := c.PgConn().CopyTo(ctx, &rows, "copy "+t.Name+" to stdout")
	const noTable, noSchema, notATable = "42P01", "3F000", "42809"
	if hasState(err, noTable, noSchema, notATable) {
		return sum, false, nil
	}
	if hasState(err, lockNotAvailable) {
		return backups.Locked, true, nil
	}
	if err != nil {
		return sum, false, err
	}
	err = c.QueryRow(ctx, unchangedSQL, t.Name, t.OID, t.File).Scan(&unchanged)
	return backups.TableChecksum{Rows: tag.RowsAffected(), Sum: strconv.FormatUint(rows.sum, 10)}, unchanged, err
}

// lineSum adds up the hashes of the lines that are written to it, so their order does not matter.
type lineSum struct {
	line []byte
	sum  uint64
}

func (s *lineSum) Write(p []byte) (int, error) {
	for part := range bytes.Lines(p) {
		if s.line = append(s.line, part...); bytes.HasSuffix(part, []byte("\n")) {
			hash := sha256.Sum256(s.line)
			s.sum += binary.BigEndian.Uint64(hash[:])
			s.line = s.line[:0]
		}
	}
	return len(p), nil
}

// isPrepared reports whether Prepare has configured the server for a cluster.
func (c *Config) isPrepared() bool { return exists(c.staticFile()) }
