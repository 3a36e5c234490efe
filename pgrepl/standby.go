package pgrepl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Replication changes the role of a running server: its upstream, quorum, slots and timeline.
type Replication struct {
	cfg      *Config
	user     *systemUser
	sessions *sessions
	data     *DataDir
	settings *Settings

	exitTimeout time.Duration // defaultExitTimeout, except in tests

	waitedForNobody atomic.Bool              // the quorum was empty before an unfinished SetQuorum
	followed        atomic.Pointer[Upstream] // by the last Follow of this process

	terminatedSessions ages[string] // by UnblockReplay
	terminatedReceiver ages[int]    // by Detach
}

// defaultExitTimeout is how long a standby waits for a session or its WAL receiver to exit. Some
// ignore their termination for any time, such as a dblink to a silent host. Only a kill of the
// server ends them.
const defaultExitTimeout = 10 * time.Second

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
//   - ErrNotRunning if the standby has a torn record (see torn.go). Follow stops it, and the
//     setting applies at the next start. That server may need WAL in order to start; see stall.go.
//   - ErrNotRunning if the standby has the history of an aborted promotion. Follow stops it; call
//     Follow again when it runs.
//   - ErrStarting if the server is starting. It still picks up the setting.
//   - ErrNotStandby on a primary. Nothing is changed.
func (r *Replication) Follow(ctx context.Context, up Upstream) (err error) {
	defer wrap(&err, "follow %s", up)
	var standby bool
	if err := r.sessions.row(ctx, "select pg_is_in_recovery()", nil, &standby); err == nil && !standby {
		return ErrNotStandby
	}
	if err := r.forgetUnreached(ctx, up); err != nil {
		return err
	}
	stopped := r.eraseTornRecord(ctx, up)
	if stopped != nil && !errors.Is(stopped, ErrNotRunning) {
		return stopped
	}
	r.followed.Store(&up)
	return cmp.Or(stopped, r.settings.apply(ctx, func(d *dynamic) { r.cfg.setUpstream(d, up) }))
}

func detach(d *dynamic) { d.conninfo, d.slot = "", "" }

func (c *Config) setUpstream(d *dynamic, up Upstream) {
	d.conninfo, d.slot, d.standbys = c.conninfo(up), SlotName(up.FencingToken, c.NodeName), standbyNames(lockedQuorum)
}

// Detach stops the standby from receiving WAL and returns its final position. All received WAL is
// flushed, and no receiver can start until the next Follow, even after a restart.
//
// The error wraps ErrNotRunning or ErrStarting if the server cannot report its position. It will
// still receive no WAL once it is up. Detach itself stops a server that has a partial fork (see
// partialfork.go), and kills one whose receiver hangs. On a primary the error wraps ErrNotStandby.
func (r *Replication) Detach(ctx context.Context) (at wal.Position, err error) {
	defer wrap(&err, "detach")
	if err = r.settings.apply(ctx, detach); err == nil {
		at, err = r.finalPosition(ctx)
	}
	if err == nil || isDown(err) {
		err = cmp.Or(r.stopForPartialForks(ctx, at.Timeline), err)
	}
	if errors.Is(err, ErrNotRunning) {
		if problem := r.data.markProblem(); problem != "" {
			err = fmt.Errorf("%s: %w", problem, err)
		}
	}
	if err != nil {
		return wal.Position{}, err
	}
	return at, nil
}

// receiverSQL returns whether the server is a standby, the receiver's PID, whether the startup
// process has replayed everything, and the received LSN. It uses pg_stat_activity, because
// pg_stat_wal_receiver omits a receiver that is still connecting.
const receiverSQL = `select pg_is_in_recovery(),
	coalesce((select pid from pg_stat_activity where backend_type = 'walreceiver' limit 1), 0),
	coalesce((select wait_event = 'RecoveryRetrieveRetryInterval' from pg_stat_activity where backend_type = 'startup'), false),
	coalesce(pg_last_wal_receive_lsn()::text, '')`

// receiving runs receiverSQL. It returns ErrNotStandby on a primary.
func (r *Replication) receiving(ctx context.Context) (receiver int, idle bool, received string, err error) {
	var standby bool
	if err = r.sessions.row(ctx, receiverSQL, nil, &standby, &receiver, &idle, &received); err == nil && !standby {
		err = ErrNotStandby
	}
	return receiver, idle, received, err
}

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
//     there. After a restart there is no received LSN until replay has run out of WAL.
//
// If the position depends on replay, we terminate the sessions that block it. An operator's pause
// stays.
func (r *Replication) finalPosition(ctx context.Context) (wal.Position, error) {
	var at wal.Position
	var goneSince, unblockedAt time.Time
	err := wait.Until(ctx, pollInterval, func() (bool, error) {
		receiver, idle, received, err := r.receiving(ctx)
		switch {
		case err != nil:
			return false, err
		case receiver != 0:
			goneSince = time.Time{}
			return false, r.endReceiver(ctx, receiver)
		case goneSince.IsZero():
			goneSince = time.Now()
			r.terminatedReceiver.forget()
		}
		if !idle && time.Since(goneSince) < quietPeriod {
			return false, nil
		}
		if idle || received != "" {
			if at, err = r.sessions.identify(ctx); err != nil || idle || at.LSN >= lsnOrZero(received) {
				return true, err
			}
		}
		if time.Since(unblockedAt) < replayConflictTimeout {
			return false, nil
		}
		unblockedAt = time.Now()
		return false, r.UnblockReplay(ctx, false)
	})
	if err != nil {
		return wal.Position{}, err
	}
	return at, nil
}

// endReceiver terminates a WAL receiver. If that has outlived its termination by exitTimeout, it
// kills the server, and the error wraps ErrNotRunning. The next server finds all WAL that the
// receiver has confirmed. The time counts across calls, because an election waits only briefly.
func (r *Replication) endReceiver(ctx context.Context, pid int) error {
	if r.terminatedReceiver.oldest(pid) > r.exitTimeout {
		r.cfg.Logger.Warn("killing PostgreSQL, because its WAL receiver does not exit")
		return cmp.Or(killServerIn(ctx, r.cfg.DataDir), fmt.Errorf("%w: it was killed, because its WAL receiver did not exit", ErrNotRunning))
	}
	return r.data.terminate(pid)
}

// Promote makes the standby a primary and waits for recovery to end. It terminates sessions that
// block the remaining replay. It returns the new timeline and the LSN where it begins; on a primary
// it does only that. Call Checkpoint afterwards, which need not finish quickly.
//
// It stops a standby that knows a timeline which it has not reached, and the error then wraps
// ErrNotRunning. Call it again when the server runs. If the error wraps ErrDamagedWAL, the server
// is still a standby. After a restart it reports only the WAL that it can replay.
func (r *Replication) Promote(ctx context.Context) (_ wal.Position, err error) {
	defer wrap(&err, "promote")
	if err := r.finishReplay(ctx); err != nil {
		return wal.Position{}, err
	}
	if err := r.forgetBeforeFork(ctx); err != nil {
		return wal.Position{}, err
	}
	if err := r.restoreStandbySignal(ctx); err != nil {
		return wal.Position{}, err
	}
	var asked string
	if err := r.sessions.row(ctx, promoteSQL, nil, &asked); err != nil {
		return wal.Position{}, err
	}
	if asked == "false" {
		return wal.Position{}, errors.New("the server did not accept the request")
	}
	defer r.data.slowPromotion.Store(false)
	began := time.Now()
	err = wait.Until(ctx, pollInterval, func() (bool, error) {
		var standby bool
		if err := r.sessions.row(ctx, "select pg_is_in_recovery()", nil, &standby); err != nil || !standby {
			return true, err
		}
		if time.Since(began) > replayConflictTimeout {
			began = time.Now()
			r.data.slowPromotion.Store(true)
			return false, r.UnblockReplay(ctx, false) // the promotion itself ends a pause
		}
		return false, nil
	})
	if err != nil {
		return wal.Position{}, err
	}
	var timeline string
	if err := r.sessions.row(ctx, "select substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)", nil, &timeline); err != nil {
		return wal.Position{}, err
	}
	p := wal.Position{Timeline: timelineOf(timeline)}
	history, err := r.data.History(ctx, p.Timeline)
	if err != nil {
		return p, err
	}
	if n := len(history); n > 0 {
		p.LSN = history[n-1].LSN
	}
	if err := r.writePlaceholderSegments(ctx, backups.Branch{Timeline: p.Timeline, History: history}); err != nil {
		r.cfg.Logger.Warn("could not write the segment of a skipped timeline; a standby that lags may be cloned", "error", err)
	}
	return p, nil
}

// restoreStandbySignal creates standby.signal again if it was deleted while the standby ran.
// PostgreSQL removes that file at the end of a promotion, and exits if it cannot.
func (r *Replication) restoreStandbySignal(ctx context.Context) error {
	signal := filepath.Join(r.cfg.DataDir, standbySignal)
	if exists(signal) {
		return nil
	}
	var standby bool
	if err := r.sessions.row(ctx, "select pg_is_in_recovery()", nil, &standby); err != nil || !standby {
		return err
	}
	return r.user.writeFile(signal, "", 0o600)
}

// replayConflictTimeout is how often a detach or a promotion ends the sessions that block replay.
const replayConflictTimeout = 100 * time.Millisecond

const promoteSQL = `select case when pg_is_in_recovery() then (select pg_promote(wait => false))::text else 'done' end`

// replayConflictSQL holds while replay waits for a session. DROP DATABASE waits at a barrier, which
// a session does not pass while its client reads nothing.
const replayConflictSQL = `exists (select from pg_stat_activity where backend_type = 'startup'
	and (wait_event like 'RecoveryConflict%' or wait_event = 'ProcSignalBarrier' or wait_event_type in ('BufferPin', 'Lock')))`

// replayWaits reports whether the title of the startup process shows a conflict with a session.
// After max_standby_streaming_delay, that process keeps canceling the session without a wait event.
func (d *DataDir) replayWaits() bool {
	for _, title := range d.children() {
		if strings.HasSuffix(title, " waiting") && startupTitle.MatchString(title) {
			return true
		}
	}
	return false
}

// blockedSQL terminates sessions, and names each in a way that a reused PID does not repeat. The
// names change when replay advances: a session that hangs need not be the one that blocks it. $1 is
// replayWaits.
const blockedSQL = `select array_agg(concat_ws(' ', pid, backend_start, pg_last_wal_replay_lsn())),
	count(pg_terminate_backend(pid)) ` + clients + ` and ($1 or ` + replayConflictSQL + `)`

// resumeSQL does nothing on a primary, where both functions would fail.
const resumeSQL = `select count(pg_wal_replay_resume()) where case when pg_is_in_recovery() then pg_is_wal_replay_paused() end`

// UnblockReplay terminates all client sessions if replay waits for one of them. With resume it also
// ends a pause of replay. Do not resume while a limit is too low: the server would shut down.
//
// A standby needs this in order to stream again. PostgreSQL starts a WAL receiver, or moves it to a
// new timeline, only when replay has run out of WAL.
//
// If a session has outlived its termination by exitTimeout, and replay has not advanced meanwhile,
// UnblockReplay kills the server. The error then wraps ErrNotRunning.
func (r *Replication) UnblockReplay(ctx context.Context, resume bool) (err error) {
	defer wrap(&err, "unblock replay")
	var n int
	var sessions []string
	if err := r.sessions.row(ctx, blockedSQL, []any{r.data.replayWaits()}, &sessions, &n); err != nil {
		return err
	}
	if n > 0 {
		r.cfg.Logger.Warn("terminated client sessions, because a query blocked replay", "sessions", n)
		if r.terminatedSessions.oldest(sessions...) > r.exitTimeout {
			r.cfg.Logger.Warn("killing PostgreSQL, because replay is blocked and a terminated session does not exit")
			return cmp.Or(killServerIn(ctx, r.cfg.DataDir), fmt.Errorf("%w: it was killed, because a session did not exit", ErrNotRunning))
		}
	}
	if !resume {
		return nil
	}
	err = r.sessions.row(ctx, resumeSQL, nil, &n)
	if err == nil && n > 0 {
		r.cfg.Logger.Warn("resumed the paused replay, because a failover waits for this standby")
	}
	return err
}

// Checkpoint takes an immediate checkpoint. After a promotion it writes the new timeline to
// pg_control, where pg_rewind on other nodes looks for it.
func (r *Replication) Checkpoint(ctx context.Context) error {
	if err := r.sessions.sql(ctx, "checkpoint"); err != nil {
		return fmt.Errorf("take a checkpoint: %w", err)
	}
	return nil
}
