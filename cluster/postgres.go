package cluster

import (
	"errors"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Errors of the local PostgreSQL server that the driver tells apart.
var (
	// ErrNotRunning means that no server runs. A method that does part of its work without a
	// server says so.
	ErrNotRunning = errors.New("postgresql is not running")
	// ErrNotDiverged means that there was nothing to rewind. The data directory is unchanged.
	ErrNotDiverged = errors.New("there is nothing to rewind")
	// ErrNoSource means that the source of a copy accepts no session. The data directory is unchanged.
	ErrNoSource = errors.New("the source accepts no session")
	// ErrDamagedWAL means that a standby cannot replay all the WAL that it has received.
	ErrDamagedWAL = errors.New("received WAL is damaged or missing")
	// ErrNoDatabase is the answer of a runner or a witness to any request that needs a database.
	ErrNoDatabase = errors.New("this node has no database")
)

// Database is the observed state of PostgreSQL on one node.
type Database struct {
	Running  Tri
	Primary  Tri
	Starting bool         // it accepts no sessions yet
	Complete Tri          // the data directory is a whole copy; also known while no server runs
	Position wal.Position // durable end of WAL; zero while unknown
	SystemID string       // also known while no server runs; empty without a valid pg_control
	InEffect Quorum       // synchronous_standby_names
	Standbys []Downstream // on a primary

	// ObservedAt is when handler-runner began this observation.
	ObservedAt time.Time
	// PID is that of the postmaster, also while it does not answer. It is zero if none runs, and for
	// a server that understudy runs for itself.
	PID int
	// Upgraded is set if the server's program was replaced since it started. It cannot load the new
	// libraries, such as those of PL/pgSQL and of the WAL receiver.
	Upgraded bool
	// NoSocket is set if a server runs without understudy's socket, or without one on the node's
	// address. It may be a primary, and only a restart makes it answer there.
	NoSocket bool
	// WALHangs is set while processes of a primary wait to write WAL, and none is flushed.
	WALHangs bool

	// The remaining fields describe a standby.
	Streaming     bool    // the WAL receiver runs
	Upstream      string  // address in primary_conninfo, or empty
	Lag           int64   // bytes by which replay is behind the upstream's end of WAL, or else its own
	Replayed      wal.LSN // also known while the server starts; zero while unknown
	ReplayBlocked bool    // by a query or by a pause
	// Receiving is where the WAL receiver writes. Each stream begins at the start of a segment.
	Receiving wal.LSN
	// IdleAt is set while a starting server waits for WAL and gets none. Its LSN is a lower bound.
	IdleAt wal.Position
	// StartupFiles changes while a promotion resets unlogged relations. Otherwise it means nothing.
	StartupFiles uint32
	// LowLimit names a setting that is too low for replay or for a promotion. A restart raises it.
	LowLimit string
	// NoLogins is set if it has stopped admitting new sessions. It then answers no election.
	NoLogins bool
	// Ahead is how far the upstream's clock is ahead of this node's, or nil if that is unknown.
	Ahead *time.Duration
}

// RestartReason returns why the server must restart, or "".
func (db Database) RestartReason() string {
	switch {
	case db.LowLimit != "":
		return "its PostgreSQL must restart with a higher " + db.LowLimit
	case db.Upgraded:
		return "its PostgreSQL must restart after an upgrade"
	case db.NoSocket:
		return "its PostgreSQL must restart to listen on understudy's socket and the node's address"
	case db.NoLogins:
		return "its PostgreSQL must restart, because it admits no new session"
	}
	return ""
}

// ReplayPreventsStreaming reports whether replay keeps a standby from streaming. PostgreSQL asks
// its upstream for WAL only when it has replayed what it has. A query that blocks replay for longer
// than max_standby_streaming_delay shows only as lag.
func (db Database) ReplayPreventsStreaming() bool {
	return (db.ReplayBlocked || db.Lag > 0) && !db.Streaming && db.LowLimit == ""
}

// Downstream is a standby that streams from this node.
type Downstream struct {
	Name     string
	Flushed  wal.LSN
	Replayed wal.LSN
}

// CloneName is a clone's backup label, and the name under which it streams WAL. A clone reports
// what it has flushed, so under its node's name it would confirm commits.
const CloneName = "understudy clone"

// Clones returns how many nodes clone this primary now.
func (db Database) Clones() (n int) {
	for _, s := range db.Standbys {
		if s.Name == CloneName {
			n++
		}
	}
	return n
}

// FlushedUpTo returns the sorted names of the standbys that have flushed WAL up to lsn.
func (db Database) FlushedUpTo(lsn wal.LSN) []string {
	var names []string
	for _, s := range db.Standbys {
		if s.Flushed >= lsn {
			names = append(names, s.Name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// RulesReport describes pg_hba.conf and pg_ident.conf on one node.
type RulesReport struct {
	Problem string
	// Invalid is set if PostgreSQL rejects even the rules that it once accepted. After a promotion
	// it may then admit no client.
	Invalid bool
}

// ReadOnlySetting is the one of SettingsReport.Compared that makes a server refuse writes.
const ReadOnlySetting = "default_transaction_read_only"

// PostgresSettings maps the names of PostgreSQL's settings to their values.
type PostgresSettings map[string]string

// With returns a copy of s with overrides applied. An empty value removes the setting.
func (s PostgresSettings) With(overrides PostgresSettings) PostgresSettings {
	return PostgresSettings(Options(s).With(Options(overrides)))
}

// SettingsReport describes PostgreSQL's settings on one node.
type SettingsReport struct {
	Known          bool             `json:"known"`                     // false while the server is down
	Applied        PostgresSettings `json:"applied,omitempty"`         // Info.Postgres, as the server has read it
	Values         PostgresSettings `json:"values,omitempty"`          // in effect, for those and the pending ones
	PendingRestart []string         `json:"pending_restart,omitempty"` // sorted
	Problem        string           `json:"problem,omitempty"`
	// MovedWAL is set if pg_wal is outside the data directory. An operator may live with that, so
	// it must not take the place of a Problem.
	MovedWAL bool `json:"moved_wal,omitempty"`
	// AsyncCommits is set if synchronous_commit lets some commits skip the standbys. It is the
	// next statement to run against that.
	AsyncCommits string `json:"async_commits,omitempty"`
	// FalseStandby describes a replication client that confirms commits under a standby's name.
	FalseStandby string `json:"false_standby,omitempty"`
	// Unlogged names one of the application's UNLOGGED tables that has rows, with its database.
	Unlogged string `json:"unlogged,omitempty"`
	// Compared has some settings that change what SQL means, and so should be equal on all managers.
	Compared PostgresSettings `json:"compared,omitempty"`
	// Rules is a checksum of the rules in pg_hba.conf. It is empty while clients are denied.
	Rules string `json:"rules,omitempty"`
}
