package handlerrunner

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// ErrSetAside means that an export has failed, and that the next clone will keep the old data
// directory instead of deleting it. The other errors of adapters are in package cluster.
var ErrSetAside = errors.New("the export failed, so the data directory is set aside")

// Store is the cluster's shared state in Consul.
type Store interface {
	// Watch calls see with the first view and after every change, until ctx ends. While the store
	// cannot be read, ok is false.
	Watch(ctx context.Context, see func(v cluster.View, ok bool)) error
	// View does a consistent read of the current state.
	View(ctx context.Context) (cluster.View, error)
	// SetElected replaces the "elected" key, if neither it nor the leader key has changed since seen.
	SetElected(ctx context.Context, seen cluster.View, a cluster.Assignment) (bool, error)
	// SetSync replaces the published sync set, if it still has that index and the session holds
	// the leader lock. An election that sees a free lock has therefore seen the final sync set.
	SetSync(ctx context.Context, session string, index uint64, s cluster.SyncSet) (bool, error)
}

// Locks gives access to the leader lock.
type Locks interface {
	// CheckHealth asks the local Consul agent about the checks that the active node must pass. If
	// one fails, the error wraps cluster.ErrCheckFailing.
	CheckHealth(ctx context.Context) error
	// Acquire takes the free lock for l. The session lives at least ttl after its last renewal. A
	// bound session also ends when one of this node's checks fails. If Consul's servers already
	// see a failing check, the error wraps cluster.ErrCheckFailing.
	Acquire(ctx context.Context, l cluster.Leader, ttl time.Duration, bound bool) (Lease, error)
	// Adopt resumes and renews the session in which this node already holds the lock for an epoch.
	// An error that wraps cluster.ErrSessionGone is final.
	Adopt(ctx context.Context, epoch cluster.Epoch, ttl time.Duration) (Lease, error)
	// Renew renews another node's session. If that has ended, the error wraps cluster.ErrSessionGone.
	Renew(ctx context.Context, session string) error
}

// Lease is the leader lock while this node holds it.
type Lease interface {
	ID() string
	// Renew extends the session by ttl, which may differ from the last time. If the lock is lost,
	// the error wraps cluster.ErrSessionGone.
	Renew(ctx context.Context, ttl time.Duration) error
	// Bind ties the lock to this node's health checks. It is safe to retry.
	Bind(ctx context.Context) error
	Unbind(ctx context.Context) error
	Update(ctx context.Context, l cluster.Leader) error
	Release(ctx context.Context) error
}

// Postgres is the local server and its data directory. On a runner, Observe reports a stopped
// server and all other methods fail.
type Postgres interface {
	// Observe returns the server's state. After an error, the fields that are set are still valid.
	Observe(ctx context.Context) (cluster.Database, error)
	// History returns the ancestors of a timeline that this server knows.
	History(ctx context.Context, tl wal.Timeline) (wal.History, error)
	// CheckCompatibility describes the collations that differ on this host, and the locales and
	// extensions that it lacks. It returns "" if there are none.
	CheckCompatibility(ctx context.Context) (string, error)
	// AllowClients admits clients, or ends their sessions and denies new ones.
	AllowClients(ctx context.Context, open bool) error
	// Checkpoint takes an immediate checkpoint.
	Checkpoint(ctx context.Context) error
	// StopServer stops the postmaster of Database.PID by signal, and kills it after timeout. It
	// returns that PID, also with an error, or 0 if it has found none.
	StopServer(ctx context.Context, timeout time.Duration) (pid int, err error)

	// Follow points a standby at an upstream.
	Follow(ctx context.Context, up cluster.Upstream) error
	// UnblockReplay ends the client sessions if one blocks replay. With resume it also ends a pause.
	UnblockReplay(ctx context.Context, resume bool) error
	// Detach stops receiving WAL until the next Follow, and returns the final position. If the
	// error wraps cluster.ErrNotRunning, the server will not receive WAL when it starts either.
	Detach(ctx context.Context) (wal.Position, error)
	// PrepareCatchUp writes the segments of skipped timelines, so that this standby can send them.
	PrepareCatchUp(ctx context.Context) error
	// PreparePromotion is EnsureSlots, SetQuorum and AllowClients(false) on a standby, but faster.
	PreparePromotion(ctx context.Context, t cluster.FencingToken, nodes []string, q cluster.Quorum) error
	// SkipTimelines makes the next promotion skip n timelines.
	SkipTimelines(ctx context.Context, n int) error
	// Promote ends recovery and returns the start of the new timeline. On a primary it changes
	// nothing. Like SkipTimelines, it refuses with cluster.ErrDamagedWAL if replay ends too early.
	Promote(ctx context.Context) (wal.Position, error)
	// SetQuorum sets synchronous_standby_names. On a primary that waited for nobody, sessions are
	// sure to wait only after the next checkpoint. After an error either quorum may be in effect.
	SetQuorum(ctx context.Context, q cluster.Quorum) error
	// EnsureSlots lets exactly these nodes stream from this one, under the fencing token.
	EnsureSlots(ctx context.Context, t cluster.FencingToken, nodes []string) error

	// Complete reports whether the data directory is a whole copy of the database.
	Complete(ctx context.Context) (bool, error)
	// FinalPosition returns the end of WAL of a server that was shut down cleanly.
	FinalPosition(ctx context.Context) (wal.Position, error)
	// PrepareStart repairs what would keep a stopped standby from starting, or from replaying all
	// its WAL, such as limits below those of its primary.
	PrepareStart(ctx context.Context) error
	// Recover runs crash recovery on a stopped server whose WAL ends on its own timeline. That
	// appends a checkpoint.
	Recover(ctx context.Context, own wal.Timeline) error
	// Rewind runs pg_rewind. If there is nothing to do, the error wraps cluster.ErrNotDiverged.
	// If it wraps cluster.ErrNoSource, the rewind has not begun.
	Rewind(ctx context.Context, source cluster.Upstream, progress func(string)) error
	// Clone replaces the data directory with a copy of the source's.
	Clone(ctx context.Context, source cluster.Upstream, progress func(string)) error

	// LastCommit returns the time of the last change of data after an LSN, by the clock of the
	// node that made it, and the current time on this node.
	LastCommit(ctx context.Context, after wal.LSN) (election.LastWrite, error)
	// KeepChanges makes a primary retain its row changes for an export. Zero starts that. Any
	// other LSN releases the changes up to it, which every member must have confirmed.
	KeepChanges(ctx context.Context, confirmed wal.LSN) error
	// Export saves every change that the stopped server made after fork: as the active node of
	// an epoch on the timelines in wrote, or as a minority's primary. It is safe to repeat. If the
	// error wraps ErrSetAside, a clone now preserves the changes. It reports whether there may be
	// any that an operator must review.
	Export(ctx context.Context, epoch cluster.Epoch, fork wal.LSN, wrote []wal.Timeline, progress func(string)) (bool, error)
}

// UnitState is what the unit manager says about a unit.
type UnitState struct {
	Running cluster.Tri // No while it starts or stops; unknown after an error
	Busy    bool        // it is starting or stopping, or waits to
	Dead    bool        // it has stopped or failed, and does not wait for an automatic restart
}

// Units runs systemd units, or their stand-ins in dev mode. Start and Stop of PostgreSQL's unit
// must not wait for the stop of a unit that is After= it: a slow application would delay the fence.
type Units interface {
	Start(ctx context.Context, unit string) error
	Stop(ctx context.Context, unit string) error // returns when the unit has stopped
	Kill(ctx context.Context, unit string) error // sends SIGKILL to all its processes
	Observe(ctx context.Context, unit string) (UnitState, error)
	// ResetFailed makes the unit manager forget the unit's failure, and the starts that it limits.
	ResetFailed(ctx context.Context, unit string) error
	// Dependencies returns the units that this one is After=, and those that stop with it.
	Dependencies(ctx context.Context, unit string) (after, parts []string, err error)
	// Owns reports whether a process belongs to the unit. No means that the unit has no processes.
	Owns(ctx context.Context, unit string, pid int) (cluster.Tri, error)
}

// Peers calls the Handler of other nodes.
type Peers interface {
	// Detach asks for the node's promise and final position. seen is the index at which the leader
	// key was free.
	Detach(ctx context.Context, node cluster.Node, epoch cluster.Epoch, seen uint64) (election.Answer, error)
	// OfferWAL asks a node that has promised the epoch for a WAL catch-up.
	OfferWAL(ctx context.Context, node cluster.Node, epoch cluster.Epoch) (cluster.WALOffer, error)
	// ConfirmActive asks for a failsafe confirmation of an epoch's active node. It reports whether
	// the peer could also renew that node's session.
	ConfirmActive(ctx context.Context, node cluster.Node, active string, epoch cluster.Epoch) (renewed bool, err error)
	// Report asks the node for its status.
	Report(ctx context.Context, node cluster.Node) (cluster.Report, error)
}

// MinorityPeers calls other nodes during and after a partition.
type MinorityPeers interface {
	// MinorityVote asks a node in the same minority for its position.
	MinorityVote(ctx context.Context, node cluster.Node) (election.Answer, error)
	// Claim asks the active node to hand over to this one. A final refusal wraps ErrClaimRefused.
	Claim(ctx context.Context, node cluster.Node, a election.Answer) error
	// LastWrite asks when the node's data was last changed after an LSN.
	LastWrite(ctx context.Context, node cluster.Node, after wal.LSN) (election.LastWrite, error)
}

// Journal records the cluster's events. Write does not block.
type Journal interface {
	Write(kind string, epoch cluster.Epoch, message string, data any)
}
