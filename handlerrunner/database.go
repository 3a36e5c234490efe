package handlerrunner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// recoveryTimeout is how long a server may start without progress.
	recoveryTimeout = 10 * time.Minute
	// recoveryRestarts is how often a server that exits while it starts is started again. It may
	// have been killed once. If it exits every time, it lacks WAL.
	recoveryRestarts = 3
	// caughtUpLag is how many bytes a standby may be behind to join the sync set or to take over.
	caughtUpLag = 16 << 20
)

// localDatabase starts, stops and observes PostgreSQL on this node, and remembers what it saw.
type localDatabase struct {
	*Options
	state  *stateStore
	replay replayProgress

	unitPID    int          // the postmaster, if it is known to run in its unit; only for observe
	silent     bool         // the server did not answer the last observation; only for the driver
	outsidePID atomic.Int64 // the postmaster, if it is known to run outside its unit
	// mayBePrimary is set while the server may be a primary that does not answer, or may become one
	// by itself. Only a stop withdraws pg_promote.
	mayBePrimary atomic.Bool
	// wasPrimary is the server's last known role. A silent server keeps it.
	wasPrimary atomic.Bool

	mu       sync.Mutex
	last     cluster.Database
	position wal.Position  // the last known one, since the data directory was rebuilt
	replayed wal.LSN       // when position was observed
	followed cluster.Epoch // of the active node that the server is pointed at; zero: none

	replicatedAt time.Time // when it last streamed or was a primary; zero: not since this process began
}

// observe asks the server for its state, and caches the answer. What fails stays unknown.
func (d *localDatabase) observe(ctx context.Context) cluster.Database {
	try, cancel := context.WithTimeout(ctx, observeTimeout)
	began := time.Now()
	db, err := d.Postgres.Observe(try)
	db.ObservedAt = began
	d.silent = err != nil && try.Err() != nil && helperAnswered(db)
	cancel()
	if err != nil {
		d.Log.Debug("PostgreSQL not observed", "error", err)
	}
	d.locatePostmaster(ctx, db)
	if d.outsidePID.Load() != 0 {
		if db.Running == cluster.No { // it may listen elsewhere
			db.Running = cluster.Unknown
		}
	} else if db.Running == cluster.Unknown {
		try, cancel := context.WithTimeout(ctx, observeTimeout)
		defer cancel()
		if unit, err := d.Units.Observe(try, d.PostgresUnit); err == nil && unit.Running == cluster.No {
			db.Running = cluster.No
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if why := db.RestartReason(); why != "" && why != d.last.RestartReason() {
		d.Log.Warn("this node cannot be active", "reason", why)
	}
	if db.SystemID == "" && db.Complete != cluster.No { // otherwise the directory may be gone
		db.SystemID = d.last.SystemID
	}
	if db.Running == cluster.Unknown { // failsafe mode must not take it for empty
		db.InEffect = d.last.InEffect
	}
	if db.Primary != cluster.Unknown || db.Running == cluster.No {
		d.wasPrimary.Store(db.Primary == cluster.Yes)
	}
	db.Ahead = writerClockOffset(db, d.last)
	if db.Streaming || db.Primary == cluster.Yes {
		d.replicatedAt = time.Now()
	}
	if d.last = db; db.Position.LSN > 0 {
		d.position, d.replayed = db.Position, db.Replayed
	}
	return db
}

// helperAnswered reports whether an observation came from postgres-helper.
func helperAnswered(db cluster.Database) bool { return db.Complete != cluster.Unknown }

// locatePostmaster finds out whether the postmaster runs in its unit. It asks the unit only until
// it knows.
func (d *localDatabase) locatePostmaster(ctx context.Context, db cluster.Database) {
	if !helperAnswered(db) || db.PID != 0 && (db.PID == d.unitPID || int64(db.PID) == d.outsidePID.Load()) {
		return
	}
	d.unitPID = 0
	d.outsidePID.Store(0)
	if db.PID == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, observeTimeout)
	defer cancel()
	switch owns, err := d.Units.Owns(ctx, d.PostgresUnit, db.PID); {
	case err != nil:
		d.Log.Debug("PostgreSQL's unit not observed", "error", err)
	case owns == cluster.Yes:
		d.unitPID = db.PID
	case owns == cluster.No:
		if again, _ := d.Postgres.Observe(ctx); again.PID != db.PID {
			return // it has stopped together with its unit
		}
		d.outsidePID.Store(int64(db.PID))
		d.Log.Warn("PostgreSQL was started outside its unit, where consul-watcher cannot fence it; "+
			"it is stopped and started in its unit as soon as the cluster is not paused", "pid", db.PID, "unit", d.PostgresUnit)
	}
}

// writerClockOffset returns how far the clock of the node that wrote the latest WAL is ahead of
// this node's. That is zero on a primary. A standby keeps the last value while it does not stream.
func writerClockOffset(now, past cluster.Database) *time.Duration {
	switch {
	case now.Primary == cluster.Yes:
		return new(time.Duration)
	case now.Ahead == nil:
		return past.Ahead
	}
	return now.Ahead
}

// isDirectoryGone reports whether the data directory is lost. A node that has served a minority
// then has nothing left to offer.
func isDirectoryGone(db cluster.Database) bool {
	return db.Complete == cluster.No && db.Running == cluster.No
}

// cached returns the driver's last observation.
func (d *localDatabase) cached() cluster.Database {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.last
}

// lastPosition returns the last known WAL position, also when the server has stopped.
func (d *localDatabase) lastPosition() wal.Position {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.position
}

// lastReplayed returns how far replay had come at lastPosition, or zero.
func (d *localDatabase) lastReplayed() wal.LSN {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.replayed
}

// assumePosition sets the last known position, unless there is one.
func (d *localDatabase) assumePosition(p wal.Position) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.position = cmp.Or(d.position, p)
}

// forgetPosition is for a data directory whose WAL may have become shorter, or was replaced.
func (d *localDatabase) forgetPosition() {
	d.replay.reset()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.position, d.replayed = wal.Position{}, 0
}

func (d *localDatabase) followedEpoch() cluster.Epoch {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.followed
}

func (d *localDatabase) setFollowedEpoch(e cluster.Epoch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.followed = e
}

// streamsFromActive reports whether the server streams from the cluster's active node.
func (d *localDatabase) streamsFromActive(o cluster.Observation) bool {
	db, active := d.cached(), o.View.Leader
	return db.Streaming && o.Fresh == cluster.Yes && active.Held && active.Ready &&
		d.followedEpoch() == active.Epoch && db.Upstream == o.View.Nodes[active.Node].Address
}

// isComplete reports whether the data directory is a whole copy of the database.
func (d *localDatabase) isComplete(ctx context.Context) cluster.Tri {
	complete, err := d.Postgres.Complete(ctx)
	if err != nil {
		return cluster.Unknown
	}
	return cluster.TriOf(complete)
}

// start starts the server as a standby.
func (d *localDatabase) start(ctx context.Context) error {
	if unit, _ := d.Units.Observe(ctx, d.PostgresUnit); unit.Running == cluster.Yes {
		return nil // it does not listen yet
	}
	if err := d.Postgres.PrepareStart(ctx); err != nil {
		d.Log.Warn("starting PostgreSQL without checking its limits and its WAL", "error", err)
	}
	return d.Units.Start(ctx, d.PostgresUnit)
}

func (d *localDatabase) lastReplicated() time.Time {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.replicatedAt
}

// waitForStandby waits until the server answers as a standby, and calls onPoll meanwhile.
func (d *localDatabase) waitForStandby(ctx context.Context, onPoll func()) error {
	ctx, cancel := d.replay.withTimeout(ctx, recoveryTimeout)
	defer cancel()
	restarts := 0
	for {
		db, _ := d.Postgres.Observe(ctx)
		if db.Running == cluster.Yes && db.Primary == cluster.No {
			return nil
		}
		if unit, err := d.Units.Observe(ctx, d.PostgresUnit); err == nil && unit.Running == cluster.No {
			if restarts++; restarts > recoveryRestarts {
				return errors.New("PostgreSQL keeps exiting before it is consistent")
			}
			if err := d.start(ctx); err != nil {
				return err
			}
		}
		onPoll()
		if err := wait.Sleep(ctx, 50*time.Millisecond); err != nil {
			return fmt.Errorf("wait for PostgreSQL to run as a standby: %w", withCause(ctx, err))
		}
	}
}

// promote ends recovery. If it fails, the server counts as a primary until it has stopped.
func (d *localDatabase) promote(ctx context.Context) (wal.Position, error) {
	d.mayBePrimary.Store(true)
	start, err := d.Postgres.Promote(ctx)
	if err == nil {
		d.mayBePrimary.Store(false)
	}
	return start, err
}

// countsAsPrimary returns Observation.Primary for an observation of the server. A starting server
// is not a primary. The checks may still pass, because they keep their results over a quick boot.
func (d *localDatabase) countsAsPrimary(db cluster.Database) cluster.Tri {
	if db.Running == cluster.No || db.Starting {
		d.mayBePrimary.Store(false)
	}
	switch {
	case db.Starting:
		return cluster.No
	case d.mayBePrimary.Load():
		return cluster.Yes
	}
	return db.Primary
}

// detach stops receiving WAL and returns the final position.
func (d *localDatabase) detach(ctx context.Context) (wal.Position, error) {
	d.state.changing.Lock()
	defer d.state.changing.Unlock()
	d.setFollowedEpoch(0)
	return d.Postgres.Detach(ctx)
}

// attach points a server that is not consistent yet at the source of the WAL that it needs. Such a
// server refuses the call, but uses the setting. The caller holds changing.
func (d *localDatabase) attach(ctx context.Context, source cluster.Upstream) {
	err := d.Postgres.Follow(ctx, source)
	d.Log.Debug("not consistent yet; fetching WAL", "source", source.Name, "fencing_token", source.FencingToken, "error", err)
}

// keepTimeout is how long clients wait for the logical slots. Each slot waits for the transactions
// of background workers, such as a subscription that copies a table.
const keepTimeout = 5 * time.Second

// startKeepingChanges prepares a new primary for an export, as far as it gets within the timeout.
func (d *localDatabase) startKeepingChanges(ctx context.Context, timeout time.Duration) {
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := d.Postgres.KeepChanges(limited, 0); err != nil && ctx.Err() == nil {
		d.Log.Warn(notPreparedForExport, "error", err)
	}
}

const notPreparedForExport = "not fully prepared for an export, which may have to copy the data directory"

// keepChanges keeps row changes for an export, and releases those up to confirmed. Without them an
// export copies the data directory, so a failure is only logged.
func (d *localDatabase) keepChanges(ctx context.Context, confirmed wal.LSN) {
	if err := d.Postgres.KeepChanges(ctx, confirmed); err != nil && ctx.Err() == nil {
		d.Log.Warn(notPreparedForExport, "error", err)
	}
}
