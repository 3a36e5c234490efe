package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// CommitTimes tells when data changed after an LSN. All times are zero if none did.
type CommitTimes struct {
	First  time.Time `json:"first"`           // zero if Recycled
	Last   time.Time `json:"at"`              // if its WAL is recycled, the latest that it can be
	Before time.Time `json:"before,omitzero"` // the last commit before the LSN; zero if unknown
	// Recycled is set if the server no longer has the WAL at the LSN.
	Recycled bool `json:"recycled,omitempty"`
}

// scanStep is how much WAL a search for a commit reads at first.
const scanStep wal.LSN = 16 << 20

// CommitTimes returns the times of the first and the last commit after an LSN that changed data.
// Rows, sequences and the schema count as data. The work of vacuum, analyze and understudy does
// not, nor does the drop of a temporary table.
//
// It searches from both ends, and skips the WAL between the two commits. It works on a primary and
// on a standby. Without a server the error wraps ErrNotRunning.
func (dv *Divergence) CommitTimes(ctx context.Context, after wal.LSN) (times CommitTimes, err error) {
	defer wrap(&err, "look for commits after %s", after)
	s, err := dv.newCommitSearch(ctx, after)
	if err != nil {
		return times, err
	}
	tail, err := s.scanTail(ctx)
	if err != nil {
		return times, err
	}
	last, found := tail.Last()
	times = CommitTimes{Last: last.At, Recycled: s.oldest > after}
	switch {
	case found && !times.Recycled:
		times.Before = s.lastBefore(ctx)
		times.First, err = s.first(ctx, last)
	case !found && times.Recycled:
		times.Last, err = dv.lastRecycledCommit(ctx, tail.NextXID)
	}
	return times, err
}

// commitSearch looks for commits after an LSN in the WAL of a running server.
type commitSearch struct {
	data   *DataDir
	after  wal.LSN
	oldest wal.LSN // where the server's WAL begins
	from   wal.LSN // no search needs earlier WAL
	end    wal.Position

	segmentSize wal.LSN
}

func (dv *Divergence) newCommitSearch(ctx context.Context, after wal.LSN) (commitSearch, error) {
	s := commitSearch{data: dv.data, after: after}
	var back wal.LSN
	err := dv.sessions.pool.with(ctx, func(c *pgx.Conn) (err error) {
		if s.end, back, err = walEnd(ctx, c); err == nil {
			s.oldest, s.segmentSize, err = walStart(ctx, c)
		}
		return err
	})
	if err != nil {
		return s, err
	}
	if back == 0 || back > after {
		back = after
	}
	s.from = max(back, s.oldest)
	if s.end.Timeline == 0 {
		now, err := dv.sessions.identify(ctx)
		if err != nil {
			return s, err
		}
		s.end.Timeline = now.Timeline
	}
	return s, nil
}

// walStart returns where the oldest segment in pg_wal begins, and the size of a segment.
func walStart(ctx context.Context, c *pgx.Conn) (start, segmentSize wal.LSN, err error) {
	var name string
	var size int64
	err = c.QueryRow(ctx, `select min(substr(name, 9) collate "C"), pg_size_bytes(current_setting('wal_segment_size'))
		from pg_ls_waldir() where name ~ '^[0-9A-F]{24}$'`).Scan(&name, &size)
	if err != nil {
		return 0, 0, err
	}
	n, err := strconv.ParseUint(name, 16, 64)
	return wal.LSN(n>>32<<32) + wal.LSN(uint32(n))*wal.LSN(size), wal.LSN(size), err
}

// stepBack returns the start of the segment that lies n bytes before at, or limit if that is later.
// pg_waldump would find nothing if it began in the unused rest of a segment.
func (s commitSearch) stepBack(at, n, limit wal.LSN) wal.LSN {
	at -= min(at, n)
	return max(at-at%s.segmentSize, limit)
}

// scanTail reads the end of the WAL. It doubles the range until that shows which commit was the
// last to change data, or that none did.
func (s commitSearch) scanTail(ctx context.Context) (*divergence.Scan, error) {
	for size := scanStep; ; size *= 2 {
		from, scan := s.stepBack(s.end.LSN, size, s.from), divergence.NewScan(s.after)
		if err := s.data.readWAL(ctx, s.segmentSize, from, s.end, scan.TZ(), scan.Feed); err != nil {
			return nil, err
		}
		if _, found := scan.Last(); from == s.from || !scan.MayMissLast && (found || from <= s.after) {
			return scan, nil
		}
	}
}

// first returns the time of the first commit that changed data, which is last at the latest. It
// overlooks a transaction whose writes all lie more than scanStep before the LSN.
func (s commitSearch) first(ctx context.Context, last divergence.Commit) (time.Time, error) {
	errFound := errors.New("found")
	first, scan := last, divergence.NewScan(s.after)
	err := s.data.readWAL(ctx, s.segmentSize, s.stepBack(s.after, scanStep, s.from), s.end, scan.TZ(), func(text []byte) error {
		scan.Commits = nil
		err := scan.Feed(text)
		if i := slices.IndexFunc(scan.Commits, divergence.Commit.CountsInHeal); i >= 0 {
			if c := scan.Commits[i]; c.LSN < first.LSN {
				first = c
			}
			return errFound
		}
		return err
	})
	if errors.Is(err, errFound) {
		err = nil
	}
	return first.At, err
}

// lastBefore returns the time of the last commit shortly before the LSN, or zero. That WAL need not
// exist, so a failure is no error.
func (s commitSearch) lastBefore(ctx context.Context) time.Time {
	scan := divergence.NewScan(s.after)
	_ = s.data.readWAL(ctx, s.segmentSize, s.stepBack(s.after, scanStep, s.oldest), wal.Position{Timeline: s.end.Timeline, LSN: s.after}, scan.TZ(), scan.Feed)
	return scan.Before
}

// lastRecycledCommit returns the last commit of the transactions before nextXID. Their WAL is gone,
// so each of them may have changed data.
func (dv *Divergence) lastRecycledCommit(ctx context.Context, nextXID uint32) (at time.Time, err error) {
	err = dv.sessions.pool.with(ctx, func(c *pgx.Conn) (err error) {
		at, err = lastCommitBelow(ctx, c, nextXID)
		return err
	})
	if err == nil && at.IsZero() {
		err = fmt.Errorf("the WAL is recycled, and no commit time is known before transaction %d", nextXID)
	}
	return at, err
}

// recentXIDs is how many transactions lastCommitBelow searches.
const recentXIDs = 10000

// lastCommitBelow returns the last commit time of the transactions just before xid, or zero.
func lastCommitBelow(ctx context.Context, c *pgx.Conn, xid uint32) (time.Time, error) {
	var at *time.Time
	err := c.QueryRow(ctx, `select max(pg_xact_commit_timestamp(x::text::xid)) from generate_series(greatest(3, $1::bigint - $2), $1 - 1) x`,
		int64(xid), int64(recentXIDs)).Scan(&at)
	if err != nil || at == nil {
		return time.Time{}, err
	}
	return *at, nil
}
