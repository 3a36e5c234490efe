package pgrepl

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// EnsureSlots creates a physical slot for each node under fencing token t, and reserves WAL from
// now on. It recreates slots that lost their WAL. It drops understudy's other physical slots, after
// ending their walsenders. It never touches slots that understudy did not create. On a primary it
// also releases the WAL of unused slots that are about to fill the disk.
//
// An empty token means that this standby will follow the active node, and has nothing to export.
// Its logical slots go too.
func (r *Replication) EnsureSlots(ctx context.Context, t cluster.FencingToken, nodes []string) error {
	want := make([]string, len(nodes))
	for i, n := range nodes {
		want[i] = SlotName(t, n)
	}
	// A disconnected standby reconnects quickly, so retry at short intervals.
	err := wait.Until(ctx, pollInterval, func() (bool, error) {
		left, primary, err := r.keepSlots(ctx, want, t == "")
		if hasState(err, objectInUse) {
			return false, nil
		}
		if err == nil && primary && r.spareDisk(ctx) {
			return false, nil // the next attempt creates the slots again
		}
		return left == 0, err
	})
	if err != nil {
		return fmt.Errorf("keep replication slots: %w", err)
	}
	return nil
}

// keepSlots makes one attempt, in a single round trip. It returns how many unwanted slots remain
// because they were in use, and whether the server is a primary.
func (r *Replication) keepSlots(ctx context.Context, want []string, follows bool) (left int, primary bool, err error) {
	const others = ourSlots + ` and slot_name <> all($1::text[])`
	err = r.sessions.with(ctx, func(c *pgx.Conn) error {
		var b pgx.Batch
		b.Queue(`select pg_terminate_backend(active_pid) `+others+` and active`, want)
		b.Queue(`select pg_drop_replication_slot(slot_name) `+others+` and not active`, want)
		b.Queue(`select pg_drop_replication_slot(slot_name) ` + ourSlots + ` and not active and (wal_status = 'lost' or restart_lsn is null)`)
		// A former active node no longer needs its logical slots once it takes WAL from another node.
		b.Queue(`select pg_drop_replication_slot(slot_name) `+divergenceSlots+` and not active
			and pg_is_in_recovery() and ($1 or pg_last_wal_receive_lsn() >= pg_last_wal_replay_lsn())`, follows)
		// Standbys come first: without its logical slot, an export only has to copy the data
		// directory.
		b.Queue(`select pg_drop_replication_slot(slot_name) from (select slot_name `+divergenceSlots+` and not active
			limit greatest(0, (select count(*) from pg_replication_slots where slot_name <> all($1::text[]))
				+ cardinality($1::text[]) - current_setting('max_replication_slots')::int)) surplus`, want)
		b.Queue(`select pg_create_physical_replication_slot(name, true) from unnest($1::text[]) name
			where not exists (select from pg_replication_slots where slot_name = name)`, want)
		b.Queue(`select count(*), not pg_is_in_recovery() `+others, want).QueryRow(func(row pgx.Row) error { return row.Scan(&left, &primary) })
		return c.SendBatch(ctx, &b).Close()
	})
	return left, primary, err
}

const objectInUse = "55006" // SQLSTATE

// ourSlots selects the slots of standbys. It uses starts_with, because LIKE would treat the
// underscore as a wildcard.
const ourSlots = `from pg_replication_slots where slot_type = 'physical' and starts_with(slot_name, '` + slotPrefix + `')
	and slot_name <> '` + archiveSlot + `'`
