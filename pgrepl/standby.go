package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

func timelineOf(hex string) wal.Timeline {
	n, _ := strconv.ParseUint(hex, 16, 32)
	return wal.Timeline(n)
}

// Follow makes the standby replicate from up, by a reload. It returns when the setting is in
// effect; use Observe to see whether the standby streams. It also locks the quorum until the next
// SetQuorum.
//
// The error wraps:
//
//   - ErrNotRunning without a server. The setting applies at the next start.
//   - ErrNotRunning if the standby skipped timelines for an aborted promotion. Follow stops it.
//   - ErrStarting if the server is starting. It still picks up the setting.
//   - ErrNotStandby on a primary. Nothing is changed.
func (s *Server) Follow(ctx context.Context, up Upstream) error {
	if err := s.follow(ctx, up); err != nil {
		return fmt.Errorf("follow %s: %w", up, err)
	}
	return nil
}

func (s *Server) follow(ctx context.Context, up Upstream) error {
	var standby bool
	if err := s.row(ctx, "select pg_is_in_recovery()", nil, &standby); err == nil && !standby {
		return ErrNotStandby
	}
	changed, err := s.change(ctx, func(d *dynamic) { s.setUpstream(d, up) })
	if err := errors.Join(err, s.removePlaceholders(ctx)); err != nil {
		return err
	}
	return s.waitApplied(ctx, changed)
}

func (s *Server) setUpstream(d *dynamic, up Upstream) {
	d.conninfo, d.slot, d.standbys = s.conninfo(up), SlotName(up.FencingToken, s.NodeName), standbyNames(lockedQuorum)
}

// Detach stops the standby from receiving WAL and returns its final position. All received WAL is
// flushed, and no receiver can start until the next Follow, even after a restart.
//
// The error wraps ErrNotRunning or ErrStarting if the server cannot report its position. It will
// still receive no WAL once it is up. On a primary the error wraps ErrNotStandby.
func (s *Server) Detach(ctx context.Context) (wal.Position, error) {
	p, err := s.detach(ctx)
	if err != nil {
		return wal.Position{}, fmt.Errorf("detach: %w", err)
	}
	return p, nil
}

func (s *Server) detach(ctx context.Context) (wal.Position, error) {
	changed, err := s.change(ctx, func(d *dynamic) { d.conninfo, d.slot = "", "" })
	if err != nil {
		return wal.Position{}, err
	}
	if err := s.waitApplied(ctx, changed); err != nil {
		return wal.Position{}, err
	}
	return s.finalPosition(ctx)
}

// receiverSQL returns whether the server is a standby, the receiver's PID, whether the startup
// process has replayed everything, and the received LSN. It uses pg_stat_activity, because
// pg_stat_wal_receiver omits a receiver that is still connecting.
const receiverSQL = `select pg_is_in_recovery(),
	coalesce((select pid from pg_stat_activity where backend_type = 'walreceiver' limit 1), 0),
	coalesce((select wait_event = 'RecoveryRetrieveRetryInterval' from pg_stat_activity where backend_type = 'startup'), false),
	coalesce(pg_last_wal_receive_lsn()::text, '')`

// quietPeriod is how long the receiver must be gone before the position counts as final, if the
// startup process is still replaying.
const quietPeriod = 5 * time.Millisecond

// finalPosition waits until the position of a detached standby can no longer change. Only the
// startup process starts receivers, and it has been signaled to reload by now.
//
// A receiver flushes its WAL when it exits. We end it ourselves, because the startup process does
// not while replay is blocked. Then there are two cases:
//
//   - The startup process waits for its next retry. It has replayed everything, and reloads before
//     it does anything else.
//   - The startup process is replaying, and reloads between two records. The final position is the
//     received LSN. If that is on a later timeline, IDENTIFY_SYSTEM reports less until replay gets
//     there.
func (s *Server) finalPosition(ctx context.Context) (wal.Position, error) {
	var at wal.Position
	var goneSince time.Time
	err := wait.Until(ctx, pollInterval, func() (bool, error) {
		var standby, idle bool
		var receiver int
		var received string
		if err := s.row(ctx, receiverSQL, nil, &standby, &receiver, &idle, &received); err != nil {
			return false, err
		}
		switch {
		case !standby:
			return false, ErrNotStandby
		case receiver != 0:
			goneSince = time.Time{}
			return false, s.endReceiver(receiver)
		case goneSince.IsZero():
			goneSince = time.Now()
		}
		if !idle && (time.Since(goneSince) < quietPeriod || received == "") {
			return false, nil
		}
		id, err := s.identify(ctx)
		at = id.at
		return idle || at.LSN >= lsnOrZero(received), err
	})
	return at, err
}

// endReceiver terminates a WAL receiver by signal, because no SQL function can.
func (s *Server) endReceiver(pid int) error {
	if !s.isOurs(pid) {
		return nil // it has already exited
	}
	if err := syscall.Kill(pid, syscall.SIGTERM); err != nil && err != syscall.ESRCH {
		return fmt.Errorf("end WAL receiver %d: %w", pid, err)
	}
	return nil
}

// Promote makes the standby a primary and waits for recovery to end. It terminates sessions that
// block the remaining replay. It returns the new timeline and the LSN where it begins; on a primary
// it does only that. Call Checkpoint afterwards, which need not finish quickly.
func (s *Server) Promote(ctx context.Context) (wal.Position, error) {
	p, err := s.promote(ctx)
	if err != nil {
		return p, fmt.Errorf("promote: %w", err)
	}
	return p, nil
}

// replayConflictTimeout is how long a session may block replay during a promotion.
const replayConflictTimeout = 100 * time.Millisecond

const promoteSQL = `select case when pg_is_in_recovery() then (select pg_promote(wait => false))::text else 'done' end`

const replayConflictSQL = `exists (select from pg_stat_activity where backend_type = 'startup'
	and (wait_event like 'RecoveryConflict%' or wait_event_type in ('BufferPin', 'Lock')))`

const blockedSQL = `select count(pg_terminate_backend(pid)) ` + clients + ` and ` + replayConflictSQL

func (s *Server) promote(ctx context.Context) (wal.Position, error) {
	var asked string
	if err := s.row(ctx, promoteSQL, nil, &asked); err != nil {
		return wal.Position{}, err
	}
	if asked == "false" {
		return wal.Position{}, errors.New("the server did not accept the request")
	}
	began := time.Now()
	err := wait.Until(ctx, pollInterval, func() (bool, error) {
		var standby bool
		if err := s.row(ctx, "select pg_is_in_recovery()", nil, &standby); err != nil || !standby {
			return true, err
		}
		if time.Since(began) > replayConflictTimeout {
			began = time.Now()
			var n int
			if err := s.row(ctx, blockedSQL, nil, &n); err != nil {
				return false, err
			}
			if n > 0 {
				s.log.Warn("terminated sessions that blocked the promotion", "sessions", n)
			}
		}
		return false, nil
	})
	if err != nil {
		return wal.Position{}, err
	}
	var timeline string
	if err := s.row(ctx, "select substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)", nil, &timeline); err != nil {
		return wal.Position{}, err
	}
	p := wal.Position{Timeline: timelineOf(timeline)}
	history, err := s.History(ctx, p.Timeline)
	if err != nil {
		return p, err
	}
	if n := len(history); n > 0 {
		p.LSN = history[n-1].LSN
	}
	return p, nil
}

// Checkpoint takes an immediate checkpoint. After a promotion it writes the new timeline to
// pg_control, where pg_rewind on other nodes looks for it.
func (s *Server) Checkpoint(ctx context.Context) error {
	if err := s.sql(ctx, "checkpoint"); err != nil {
		return fmt.Errorf("take a checkpoint: %w", err)
	}
	return nil
}
