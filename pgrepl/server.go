// Package pgrepl is understudy's adapter for PostgreSQL 15 and later. It configures a server for
// replication and observes it. It clones, promotes, detaches, follows and rewinds.
//
// Normally its unit starts and stops the server. DataDir.StopServer stops it by signal, for a fence
// that cannot rely on the unit. Methods work on a stopped server where possible, and return
// ErrNotRunning otherwise.
//
// The operator's files are never changed. Settings go to conf.d/understudy.conf and
// conf.d/understudy-dynamic.conf. Authentication rules and certificates go to the folder
// "understudy" next to postgresql.conf. All of these are outside the data directory, because a base
// backup or a rewind copies its contents.
//
// The process must run as root or as PostgreSQL's system user. The user "understudy" can use only
// the Monitor.
//
//	prepare.go     sets a server up; conf.go has its settings, roles.go its roles
//	preflight.go   what a server must be like before that; release.go undoes the set-up
//	reload.go      changes settings; shared.go has those of all managers, limits.go raises limits
//	               settingsreport.go reports the settings in effect, and the server's problems
//	socket.go      finds settings that would keep daemons or clients from connecting
//	overrides.go   finds the operator's settings that override ours
//	hba.go         who may connect; rules.go keeps the operator's rules, managers.go who replicates
//	               certificates.go installs the certificates; reauthenticate.go ends old sessions
//	connect.go     understudy's own sessions; private.go starts a server that only we can reach
//	               pool.go keeps idle sessions
//	observe.go     the Monitor; control.go reads the control data and the timeline history
//	probe.go       the storage check's write; logins.go notices a server that admits no session
//	               compatibility.go finds other collation versions and missing extensions
//	               listener.go notices another user's program on the server's port
//	standby.go     follows, detaches and promotes; slots.go keeps the replication slots
//	walroom.go     drops unused slots before they fill the disk; room.go measures the free space
//	stall.go       a standby that cannot finish its start; damaged.go one with damaged WAL
//	torn.go        WAL that ends within a record; partialfork.go WAL that ends before a fork
//	timelines.go   skips timeline numbers, so that two partitions do not use the same one
//	               lasttimeline.go keeps crash recovery from staying on an earlier timeline
//	quorum.go      which standbys must confirm a commit
//	clone.go       copies the primary; rewind.go rewinds, aside.go sets a data directory aside
//	datadir.go     finds and stops the server's process; memory.go frees a killed one's memory
//	links.go       finds linked databases; unreadable.go finds files that PostgreSQL cannot read
//	               unlogged.go finds UNLOGGED tables; moved.go a data directory that was moved
//	marks.go       the files beside the data directory; starts.go notices an outdated directory
//	divergence.go  keeps diverged writes, and export.go exports them; divergence/ stores them
//	               exportrows.go decodes the rows of one database
//	walscan.go     reads WAL with pg_waldump; committimes.go says when data last changed
//	files.go       runs programs and writes files as PostgreSQL's user
//	backups.go     what backups need; recovery.go and scratch.go restore into a scratch server
//	               replace.go makes a restored directory the data directory
//	               switched.go repairs a copy of a switched segment; tablespaces.go guards restores
//	dump.go        dumps a server as SQL, for a snapshot
//	archive.go     runs the operator's archive_command before a rewind; backups do not use it
//	jobs.go        the role and schema of the job queue; drill.go those of a failover drill
//	helper/        postgres-helper and its client
//	pinned/        the settings of our sessions, which a database's owner cannot change
//	pgtest/        real servers for tests
package pgrepl

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
)

// The roles that understudy creates in the database.
const (
	AdminRole   = "understudy"         // superuser, over the local socket only
	ReplicaRole = "understudy_replica" // replication and rewind, by certificate
)

// Nobody is the only name in synchronous_standby_names on a standby. It contains a space, so no
// node can have it. A server that is promoted before SetQuorum thus acknowledges no commit.
const Nobody = "understudy nobody"

// Errors that callers can check with errors.Is.
var (
	// ErrNotRunning means that no server runs. Each method documents what it has done anyway.
	ErrNotRunning = cluster.ErrNotRunning
	// ErrStarting means that the server does not accept connections yet.
	ErrStarting = errors.New("postgresql is starting up")
	// ErrStopping means that the server no longer accepts connections.
	ErrStopping = errors.New("postgresql is shutting down")
	// ErrRunning means that the server must be stopped first.
	ErrRunning = errors.New("postgresql is running on this data directory")
	// ErrStandby means that the method needs a primary.
	ErrStandby = errors.New("postgresql is a standby")
	// ErrNotStandby means that the method needs a standby.
	ErrNotStandby = errors.New("postgresql is not a standby")
	// ErrOverridden means that another file overrides a setting that understudy manages. The message
	// names the setting and the fix.
	ErrOverridden = errors.New("a setting of understudy is overridden")
	// ErrRewinding means that a rewind did not finish. The data directory must not start; clone it.
	ErrRewinding = errors.New("a rewind of this data directory was not finished")
	// ErrNoStart means that Release could not start the server. The error also wraps the cause.
	ErrNoStart = errors.New("the database does not start")
	// ErrBusy means that a rebuild holds the lock on the data directory, or a server that is
	// starting or exiting.
	ErrBusy = errors.New("the data directory is locked by a clone, rewind, export or restore, or by a server")
	// ErrNoSpace means that the disk is too full for a copy. The message gives the space needed.
	ErrNoSpace = errors.New("not enough disk space")
	// ErrRecovering means that a standby did not shut down cleanly. It can be started or cloned, but
	// not rewound.
	ErrRecovering = errors.New("the data directory is in recovery and cannot be rewound")
	// ErrNotDiverged means that nothing was replayed past the fork. The data directory is unchanged.
	ErrNotDiverged = cluster.ErrNotDiverged
	// ErrNoSource means that the source of a copy accepts no session. The data directory is unchanged.
	ErrNoSource = cluster.ErrNoSource
	// ErrDamagedWAL means that a standby cannot replay all the WAL that it has received.
	ErrDamagedWAL = cluster.ErrDamagedWAL
	// ErrForeign means that the system identifier is not the expected one.
	ErrForeign = errors.New("the data belongs to another database cluster")
)

// Config describes a server. The fields up to NodeName are required.
type Config struct {
	BinDir     string // holds postgres, pg_basebackup, pg_rewind, pg_controldata
	DataDir    string // PGDATA; neither a symbolic link nor a mount point
	ConfigFile string // postgresql.conf; must be outside DataDir and include conf.d
	Port       int    // TCP port, also part of the socket's name
	Address    string // IP address that other members connect to
	SocketDir  string // folder of the Unix socket; created if missing
	SystemUser string // the server runs as this user
	NodeName   string // application_name of this node's receiver

	// ListenOnAll makes the server listen on every address of the host. It cannot name one that
	// arrives after its start.
	ListenOnAll bool

	// CloneMBPerSecond limits how fast a clone copies the data directory. 0 is no limit.
	CloneMBPerSecond float64

	Superuser  string            // the existing superuser; defaults to postgres
	Parameters map[string]string // extra settings; see CheckParameters
	Logger     *slog.Logger      // nil disables logging
}

// Server holds the parts that work on one PostgreSQL server. They are safe for concurrent use, and
// a call that waits for the server does not block other calls. A part uses only parts above it.
// `git grep -l '\*Copier)'` lists the files of a part.
type Server struct {
	Config
	sessions *sessions

	Data        *DataDir     // pg_control, WAL, marks, the lock
	Settings    *Settings    // configuration files and reloads
	Access      *Access      // authentication rules and certificates
	Monitor     *Monitor     // observations and health checks
	Replication *Replication // follow, detach, promote, the quorum, slots
	Copier      *Copier      // clone and rewind
	Divergence  *Divergence  // export of diverged writes
	Backups     *Backups     // WAL and checksums for backups
	Setup       *Setup       // preflight, prepare, release
}

// Upstream is a server to replicate from.
type Upstream struct {
	Name         string // node name
	Address      string // IP address; must match its certificate
	Port         int
	FencingToken cluster.FencingToken // selects the slot on the upstream; never empty
	SystemID     string               // expected system identifier; empty: not checked
	ElectedAt    wal.Position         // see cluster.Upstream
}

// SlotName returns the name of a node's replication slot on the upstream with fencing token t.
func SlotName(t cluster.FencingToken, node string) string {
	return slotPrefix + string(t) + "_" + strings.ReplaceAll(node, "-", "_")
}

const slotPrefix = "understudy_"

// State describes whether a server accepts connections.
type State uint8

// The states of a server. The zero value means unknown, for example because the server is frozen.
const (
	StateUnknown  State = iota
	StateDown           // no server listens
	StateStarting       // it does not accept connections yet
	StateStopping       // it no longer accepts connections
	StateUp             // it answers
)

var stateNames = []string{"unknown", "down", "starting", "stopping", "up"}

func (s State) String() string { return stateNames[s] }

// MarshalText implements encoding.TextMarshaler.
func (s State) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (s *State) UnmarshalText(text []byte) error {
	i := slices.Index(stateNames, string(text))
	if i < 0 {
		return fmt.Errorf("%q is not a server state", text)
	}
	*s = State(i)
	return nil
}

// Observation is the result of Observe. A field that could not be read keeps its zero value, which
// means unknown.
type Observation struct {
	State    State       `json:"state"`
	Problem  string      `json:"problem,omitempty"`   // why State is not up
	Primary  cluster.Tri `json:"primary"`             // yes: out of recovery
	SystemID string      `json:"system_id"`           // postgres-helper adds it for a server that is not up
	Complete cluster.Tri `json:"complete"`            // DataDir.Complete; set by postgres-helper
	PID      int         `json:"pid"`                 // DataDir.ServerPID; set by postgres-helper
	Upgraded bool        `json:"upgraded,omitempty"`  // IsUpgraded(PID); set by postgres-helper
	NoSocket bool        `json:"no_socket,omitempty"` // Monitor.LacksSocket or MissedAddress; set by postgres-helper
	NoLogins bool        `json:"no_logins,omitempty"` // Monitor.HasStoppedLogins; set by postgres-helper

	// Position is the durable end of WAL. On a primary it is the flush position. On a standby it is
	// the later of the flush and the replay position, on the timeline of the last replayed record.
	Position wal.Position `json:"position"`
	Replayed wal.LSN      `json:"replayed"` // on a standby; approximate during startup
	// IdleAt is set while a starting server waits for WAL and gets none. It has the newest timeline
	// that the server knows, and the start of its last segment.
	IdleAt wal.Position `json:"idle_at,omitzero"`
	// StartupFiles is DataDir.startupFiles during a slow promotion, and otherwise zero.
	StartupFiles uint32 `json:"startup_files,omitempty"`

	// WALHangs is set while processes of a primary wait to write WAL, and none is flushed.
	WALHangs bool `json:"wal_hangs,omitempty"`

	ReplayPaused   bool `json:"replay_paused"`
	ReplayConflict bool `json:"replay_conflict"` // replay waits for a query
	// LowLimit is the setting that paused replay, or that is too low for a promotion. Only root and
	// PostgreSQL's user can read it.
	LowLimit string `json:"low_limit,omitempty"`

	Upstream    string  `json:"upstream"`     // host in primary_conninfo; empty if detached
	Receiver    string  `json:"receiver"`     // status of the WAL receiver; empty if none runs
	Receiving   wal.LSN `json:"receiving"`    // where the WAL receiver writes
	UpstreamEnd wal.LSN `json:"upstream_end"` // end of WAL that upstream last reported

	// Ahead is how far the upstream's clock is ahead of this server's, minus the network delay. It is
	// nil while no receiver runs.
	Ahead *time.Duration `json:"ahead,omitempty"`

	Replicas     []Replica       `json:"replicas,omitempty"` // connected standbys
	Quorum       *cluster.Quorum `json:"quorum,omitempty"`   // the quorum in effect; nil if unknown
	AllowClients cluster.Tri     `json:"allow_clients"`      // pg_hba.conf has the operator's rules
}

// Replica is a standby that is connected to the server.
type Replica struct {
	Name     string  `json:"name"`    // application_name: the node
	Address  string  `json:"address"` // client address
	State    string  `json:"state"`   // startup, catchup, streaming, backup, stopping
	Flushed  wal.LSN `json:"flushed"`
	Replayed wal.LSN `json:"replayed"`
	Sync     bool    `json:"sync"` // its walsender can confirm commits
}

// Streaming reports whether the server is receiving WAL from its upstream.
func (o Observation) Streaming() bool { return o.Receiver == "streaming" }

// ControlData is pg_control of a data directory, as pg_controldata prints it.
type ControlData struct {
	SystemID       string
	State          string // such as "in production", "shut down", "in archive recovery"
	Checkpoint     wal.LSN
	Timeline       wal.Timeline // of the latest checkpoint
	MinRecoveryEnd wal.Position // zero if there is none
	SegmentSize    wal.LSN

	limits    map[string]int // minimum values of settings on a standby
	checksums bool           // the pages of tables have checksums
}

// Problem is one precondition that is not met.
type Problem struct {
	What   string `json:"what"`
	Remedy string `json:"remedy"`
}

// New validates c and returns its server. It changes nothing on disk.
func New(c Config) (*Server, error) {
	for key, v := range map[string]string{"BinDir": c.BinDir, "DataDir": c.DataDir, "ConfigFile": c.ConfigFile,
		"SocketDir": c.SocketDir} {
		if !filepath.IsAbs(v) {
			return nil, fmt.Errorf("configure postgresql: %s %q is not an absolute path", key, v)
		}
	}
	if err := cluster.CheckName(c.NodeName); err != nil {
		return nil, fmt.Errorf("configure postgresql: %w", err)
	}
	if err := cluster.CheckAddress(c.Address); err != nil {
		return nil, fmt.Errorf("configure postgresql: %w", err)
	}
	if c.Superuser == "" {
		c.Superuser = "postgres"
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	c.DataDir, c.ConfigFile = filepath.Clean(c.DataDir), filepath.Clean(c.ConfigFile)
	run, err := command.As(c.SystemUser)
	if err != nil {
		return nil, fmt.Errorf("configure postgresql: %w", err)
	}
	return assemble(c, &systemUser{run}), nil
}

// assemble creates the parts of a server and connects them.
func assemble(c Config, user *systemUser) *Server {
	s := &Server{Config: c}
	cfg := &s.Config
	s.Data = &DataDir{cfg: cfg, user: user}
	s.sessions = &sessions{cfg: cfg, data: s.Data}
	s.sessions.spareLogin = make(chan struct{}, 1)
	s.sessions.pool.connect = s.sessions.connect
	s.sessions.check.connect = s.sessions.connect
	s.sessions.ident.connect = s.sessions.connectReplication
	s.Settings = &Settings{cfg: cfg, user: user, sessions: s.sessions, data: s.Data}
	s.Access = &Access{cfg: cfg, user: user, sessions: s.sessions, data: s.Data, settings: s.Settings}
	s.Monitor = &Monitor{LoginsWait: s.Data.LoginsWait, cfg: cfg, sessions: s.sessions, data: s.Data, access: s.Access,
		logins: loginWatch{interval: loginInterval}}
	s.Replication = &Replication{cfg: cfg, user: user, sessions: s.sessions, data: s.Data, settings: s.Settings,
		exitTimeout: defaultExitTimeout}
	s.Copier = &Copier{cfg: cfg, user: user, data: s.Data, settings: s.Settings}
	s.Divergence = &Divergence{cfg: cfg, user: user, sessions: s.sessions, data: s.Data, access: s.Access}
	s.Backups = &Backups{cfg: cfg, sessions: s.sessions}
	s.Setup = &Setup{cfg: cfg, user: user, sessions: s.sessions, data: s.Data, settings: s.Settings, access: s.Access}
	return s
}

// Close closes the idle connections. The Server remains usable.
func (s *Server) Close() { s.sessions.drain() }

func (c *Config) bin(name string) string { return filepath.Join(c.BinDir, name) }

// wrap prefixes *err, unless it is nil, with what was being done. Call it with defer.
func wrap(err *error, format string, args ...any) {
	if *err != nil {
		*err = fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), *err)
	}
}
