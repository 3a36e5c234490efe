package pgrepl

import (
	"context"
	"encoding/binary"
	"fmt"
	"path/filepath"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

// A running standby reports the WAL that it has once received, even if a file was damaged or
// deleted since. A promotion takes the first invalid record for the end of WAL, and drops all later
// commits.

// damagedAfter is how long replay must fail at one record, in addition to its retry interval. One
// failure proves nothing: replay also waits for a retry when it finds that its receiver is gone.
const damagedAfter = 3 * time.Second

// replaySQL returns the replayed LSN, whether there is nothing to wait for, whether replay waits
// for a retry, the retry interval in milliseconds, and the segment size. Only the promotion itself
// ends a recovery_min_apply_delay that overrides ours.
const replaySQL = `select coalesce(pg_last_wal_replay_lsn()::text, ''),
	not pg_is_in_recovery() or coalesce(pg_last_wal_replay_lsn() >= pg_last_wal_receive_lsn(), true) or event = 'RecoveryApplyDelay',
	event = 'RecoveryRetrieveRetryInterval',
	(extract(epoch from current_setting('wal_retrieve_retry_interval')::interval) * 1000)::bigint,
	pg_size_bytes(current_setting('wal_segment_size'))
	from coalesce((select wait_event from pg_stat_activity where backend_type = 'startup'), '') event`

// finishReplay waits until a detached standby has replayed its position, except for a torn record.
// It ends whatever blocks replay. The error wraps ErrDamagedWAL if replay cannot get that far.
func (r *Replication) finishReplay(ctx context.Context) error {
	var end wal.Position
	var last wal.LSN
	var failingSince, unblockedAt time.Time
	return wait.Until(ctx, pollInterval, func() (bool, error) {
		var text string
		var done, idle bool
		var retryMs, size int64
		err := r.sessions.row(ctx, replaySQL, nil, &text, &done, &idle, &retryMs, &size)
		if err == nil && !done && end.LSN == 0 {
			end, err = r.sessions.identify(ctx)
		}
		replayed := lsnOrZero(text)
		if err != nil || done || replayed >= end.LSN {
			return true, err
		}
		if replayed != last {
			last, failingSince = replayed, time.Time{}
			return false, nil
		}
		files := walFiles{filepath.Join(r.cfg.DataDir, "pg_wal"), end.Timeline, wal.LSN(size)}
		err = r.user.Do(func() error { done = files.isTorn(replayed, end.LSN); return nil })
		switch {
		case err != nil || done:
			return true, err
		case idle && failingSince.IsZero():
			failingSince = time.Now()
		case idle && time.Since(failingSince) > damagedAfter+time.Duration(retryMs)*time.Millisecond:
			return true, fmt.Errorf("%w: replay ends at %s, but the standby has received up to %s", ErrDamagedWAL, replayed, end)
		case !idle && time.Since(unblockedAt) > replayConflictTimeout:
			unblockedAt = time.Now()
			return false, r.UnblockReplay(ctx, true)
		}
		return false, nil
	})
}

// isTorn reports whether all WAL between start and end is one incomplete record. The record's
// length may be damaged, so the header of the last page must agree with it.
func (w walFiles) isTorn(start, end wal.LSN) bool {
	first, last := start-start%walPageSize, roundUp(end, walPageSize)-walPageSize
	start = max(start, first+w.headerSize(first))
	page, _ := w.readPage(w.name(first), first)
	if page == nil {
		return false
	}
	recordEnd := w.recordEnd(start, wal.LSN(binary.NativeEndian.Uint32(page[start-first:])))
	if recordEnd <= end || first == last {
		return recordEnd > end
	}
	page, _ = w.readPage(w.name(last), last)
	return page != nil && recordEnd == w.recordEnd(last+w.headerSize(last), wal.LSN(binary.NativeEndian.Uint32(page[restLengthAt:])))
}
