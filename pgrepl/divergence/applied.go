package divergence

import (
	"context"
	"fmt"
	"time"
)

// original identifies the transaction of a change in any export. Its WAL position would not,
// because two timelines can have one number.
func (c Change) original() string {
	return fmt.Sprintf("%d at %s", c.XID, c.At.UTC().Format(time.RFC3339Nano))
}

// doneSQL returns the changes that the database has, and the commit times of the calls that have
// applied some of them. Records of earlier versions have only the export's ID and a number.
const doneSQL = `with exported as (
	select * from unnest($2::bigint[], $3::text[], $4::bigint[], $5::timestamptz[]) t(change, original, xid, at)
), applied as (
	select change, xmin from understudy.applied where divergence = $1
	union all
	select e.change, a.xmin from exported e
	join (select distinct on (original) original, xmin from understudy.applied) a using (original)
	where e.xid <> 0
)
select
	array(select change from applied
		union select change from exported where pg_xact_commit_timestamp(nullif(xid, 0)::text::xid) = at),
	array(select distinct pg_xact_commit_timestamp(xmin) from applied)::text`

// findDone returns the numbers of the changes that the database has already, and sets a.earlier.
// Its lock serializes concurrent calls of Apply.
//
// An earlier call may have applied a transaction from another export: a node that serves a minority
// between its export and its rewind exports it again. Or the database has never lost it, because
// the node was elected after its export.
func (a *applier) findDone(ctx context.Context, changes []Change) (map[int]bool, error) {
	if _, err := a.tx.Exec(ctx, "lock table understudy.applied in exclusive mode"); err != nil {
		return nil, err
	}
	numbers, originals := identify(changes)
	xids, times := make([]int64, len(changes)), make([]time.Time, len(changes))
	for i, c := range changes {
		xids[i], times[i] = int64(c.XID), c.At
	}
	var found []int
	err := a.tx.QueryRow(ctx, doneSQL, a.sum.ID, numbers, originals, xids, times).Scan(&found, &a.earlier)
	done := map[int]bool{}
	for _, n := range found {
		done[n] = true
	}
	return done, err
}

// record adds the applied changes to understudy.applied.
func (a *applier) record(ctx context.Context) error {
	numbers, originals := identify(a.applied)
	_, err := a.tx.Exec(ctx, `insert into understudy.applied (divergence, change, original)
		select $1, * from unnest($2::bigint[], $3::text[])`, a.sum.ID, numbers, originals)
	return err
}

func identify(changes []Change) (numbers []int, originals []string) {
	for _, c := range changes {
		numbers, originals = append(numbers, c.N), append(originals, c.original())
	}
	return numbers, originals
}
