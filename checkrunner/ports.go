package checkrunner

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Poster maintains this node's TTL checks in the local Consul agent.
type Poster interface {
	// Register creates or updates each check with its TTL. An existing check keeps its status. The
	// agent then syncs all checks to Consul's servers.
	Register(ctx context.Context, ttls map[cluster.Check]time.Duration) error
	// ChecksInSync reports whether the servers have the same check statuses as the agent.
	ChecksInSync(ctx context.Context) (bool, error)
	// Post renews a check as passing, or fails it at once. It waits for the agent until ctx ends.
	Post(ctx context.Context, check cluster.Check, ok bool, output string) error
}

// Views provides the cluster's state.
type Views interface {
	// Watch calls changed with the current view and after every change, until ctx ends. It returns
	// an error if Consul cannot be read, and the caller then retries.
	Watch(ctx context.Context, changed func(cluster.View)) error
}

// Database probes this node's PostgreSQL server. It must be safe for concurrent use.
type Database interface {
	// Ping only connects to the server's port.
	Ping(ctx context.Context) error
	// Query runs an empty select.
	Query(ctx context.Context) error
	// Role returns the server's current replication role.
	Role(ctx context.Context) (Role, error)
	// WaitForDisconnect opens an idle connection. It returns as soon as that fails or the
	// connection is lost.
	WaitForDisconnect(ctx context.Context) error
}

// Role is a snapshot of a PostgreSQL server's replication state.
type Role struct {
	Primary      cluster.Tri // out of recovery
	UpstreamHost string      // the host in a standby's primary_conninfo
	Streaming    bool        // a standby's WAL receiver streams
	ReplayPaused bool
	LagBytes     int64 // how far a standby is behind its upstream; zero if unknown
	Timeline     wal.Timeline
}

// Units provides the state of systemd units.
type Units interface {
	State(ctx context.Context, unit string) (UnitState, error)
}

// UnitState is the state of one unit.
type UnitState struct {
	// Active is Yes if the unit runs, No if it is stopped and will stay so, and Unknown if it is
	// starting or about to restart.
	Active   cluster.Tri
	Detail   string // the unit manager's name for the state
	Restarts int    // automatic ones; a higher count reveals a stop that was too short to see
}

// UnitEvents is an optional extension of Units. With it, a unit that dies is noticed at once.
type UnitEvents interface {
	// Events calls changed whenever a unit's state changes. It returns when ctx ends or the
	// connection to the unit manager is lost.
	Events(ctx context.Context, changed func(unit string)) error
}
