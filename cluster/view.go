package cluster

import (
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Epoch counts elections, like a term in Raft. It grows with every change of the active node and
// never decreases. Every decision, promise, event and log line carries it. Zero means that no node
// has been active yet.
type Epoch uint64

// Info identifies the cluster and holds its options. It is stored under the key cluster.
type Info struct {
	ID       string    `json:"id"`
	Created  time.Time `json:"created"`
	Schema   int       `json:"schema"`    // version of the key layout
	SystemID string    `json:"system_id"` // PostgreSQL's system identifier
	Options  Options   `json:"options,omitempty"`
	Paused   *Pause    `json:"paused,omitempty"` // nil unless the cluster is paused

	Maintenance *Maintenance     `json:"maintenance,omitempty"` // nil unless it is on
	Postgres    PostgresSettings `json:"postgres,omitempty"`    // settings of PostgreSQL for all managers

	Restore  *Restore     `json:"restore,omitempty"`  // nil unless one is under way
	Restored wal.Timeline `json:"restored,omitempty"` // the timeline on which the last restore continued
}

// Pause records that an operator paused the cluster. A paused cluster does not fail over, and
// leaves PostgreSQL alone.
type Pause struct {
	By string    `json:"by"` // the node on which the command ran
	At time.Time `json:"at"`
}

// Schema is the version of the key layout that this code writes and reads.
const Schema = 1

// Assignment is the value of the "elected" key: the node that should be active. It is replaced only
// by compare-and-set, and only with a greater epoch.
type Assignment struct {
	Node   string    `json:"node"`
	Epoch  Epoch     `json:"epoch"`
	Reason string    `json:"reason"`
	By     string    `json:"by"` // the node, or operator, that wrote it
	At     time.Time `json:"at"` // wall clock of By
	// MaxTimeline is the latest timeline that the cluster is known to have used. The elected node
	// creates a later one, even if its own history has lower numbers.
	MaxTimeline wal.Timeline `json:"above,omitempty"`
	// Past is the end of the history of the timeline that the elected node will create. Its last fork
	// is that node's position. A node with WAL beyond it has diverged. Past is empty if unknown.
	Past wal.History `json:"past,omitempty"`
	// Stalled lists the earlier winners that did not become active, since a node last was.
	Stalled []string `json:"stalled,omitempty"`
	// Minority is set if the elected node has the database of a minority partition.
	Minority *KeptMinority `json:"minority,omitempty"`
	// GivenUp lists the nodes whose minority's database this election has given up, because they did
	// not take over or an operator chose another node. The active node refuses their claims, unless
	// they have served since.
	GivenUp []string `json:"given_up,omitempty"`
}

// KeptMinority is a minority's database that an election has chosen.
type KeptMinority struct {
	Node      string       `json:"node"` // the node that has won with it
	Position  wal.Position `json:"position"`
	Partition Partition    `json:"partition"`
}

// Position returns where the elected node's WAL ended, or zero if that is unknown.
func (a Assignment) Position() wal.Position {
	if len(a.Past) == 0 {
		return wal.Position{}
	}
	return wal.Position(a.Past[len(a.Past)-1])
}

// Follows reports whether a data directory at p, with the history own, is known to be an ancestor
// of the timeline that the elected node will create.
func (a Assignment) Follows(p wal.Position, own wal.History) bool {
	const next = 0 // that timeline has no number yet, so no p is on it
	return a.Past.IsAncestor(next, p, own)
}

// Leader is the value of the leader key. If no session holds the lock, the value only shows which
// node was active last.
type Leader struct {
	Node        string       `json:"node"`
	Epoch       Epoch        `json:"epoch"`
	Ready       bool         `json:"ready"` // open to clients
	Timeline    wal.Timeline `json:"timeline"`
	HandingOver bool         `json:"handing_over,omitempty"` // the node runs the next election itself
	Origins     Origins      `json:"origins,omitempty"`      // oldest first; the last is its own
	Held        bool         `json:"-"`                      // a session holds the lock
	Session     string       `json:"-"`                      // the Consul session that holds the lock
}

// HasPromoted reports whether the node with the lock has promoted and published its timeline, so
// that other nodes can rewind or clone from it. It is open to clients only once it is Ready.
func (l Leader) HasPromoted() bool { return l.Held && (l.Ready || l.Timeline > 0 && !l.HandingOver) }

// AwaitsStandbys reports whether the node with the lock cannot open to clients, because the
// standbys that sync_mode strict requires are late.
func (l Leader) AwaitsStandbys() bool { return l.HasPromoted() && !l.Ready }

// Tombstone marks a removed node. It is stored under the key removed/NAME.
type Tombstone struct {
	Node string    `json:"node"`
	By   string    `json:"by"`
	At   time.Time `json:"at"`
}

// View is the shared state of the cluster at one Consul index.
type View struct {
	Index   uint64
	Info    *Info // nil if Consul holds no cluster
	Nodes   map[string]Node
	Elected Assignment
	Leader  Leader
	Sync    SyncSet
	Removed map[string]Tombstone

	// The ModifyIndex of each key that is written by compare-and-set, or zero if the key is missing.
	ElectedIndex, LeaderIndex, SyncIndex uint64
}

// Options returns the effective options of a node: the cluster's, overridden by its own.
func (v View) Options(node string) Options {
	var shared Options
	if v.Info != nil {
		shared = v.Info.Options
	}
	return shared.With(v.Nodes[node].Options)
}

// Active returns the node that holds the lock and is open to clients, and whether there is one.
func (v View) Active() (Node, bool) {
	n, ok := v.Nodes[v.Leader.Node]
	return n, ok && n.Kind.HasDatabase() && v.Leader.Held && v.Leader.Ready
}

// WithCurrentKey returns a node with the key that v has for it. A daemon needs that to call its own
// node, because "certs rotate --offline" can replace the key while the daemon runs.
func (v View) WithCurrentKey(n Node) Node {
	if member, ok := v.Nodes[n.Name]; ok {
		n.Key = member.Key
	}
	return n
}

// OutdatedHint names the guide for a state that fails CheckNotOlder.
const OutdatedHint = `See "Consul's state is outdated" in docs/guides/troubleshooting.md`

// CheckNotOlder returns an error if v is older than a view that was seen before. Consul was then
// restored from a snapshot, and its sync set no longer shows who has the acknowledged commits.
func (v View) CheckNotOlder(seen View) error {
	now, last := v.Elected, seen.Elected
	otherElection := now.Node != last.Node || !now.At.Equal(last.At) // reverted voters repeat an epoch
	older := now.Epoch < last.Epoch || now.Epoch == last.Epoch && (otherElection || v.SyncIndex < seen.SyncIndex)
	if !older || v.Info == nil || seen.Info == nil || v.Info.ID != seen.Info.ID {
		return nil
	}
	return fmt.Errorf("the state in Consul (epoch %d) is older than one that this node has seen (epoch %d), so no node is elected. "+
		"Was Consul restored, or were hosts reverted to snapshots? %s", now.Epoch, last.Epoch, OutdatedHint)
}

// Paused reports whether the cluster is paused, by an operator or for a step of a restore.
func (v View) Paused() bool {
	return v.Info != nil && v.Info.Paused != nil || v.Restore() != nil && v.Restore().Step == RestoreDatabase
}

// Maintenance returns the units that are left to the operator, or nil. During a restore that is all
// of them.
func (v View) Maintenance() *Maintenance {
	if v.Info == nil {
		return nil
	}
	if r := v.Info.Restore; r != nil {
		return &Maintenance{By: r.Node, At: r.Began}
	}
	return v.Info.Maintenance
}

// SyncMode returns the effective sync_mode.
func (v View) SyncMode() SyncMode { return SyncMode(v.Options("").Get("sync_mode")) }
