package cluster

import (
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Verdict is consul-watcher's assessment of this node's connectivity.
type Verdict string

// The verdicts. A stale verdict counts as unknown.
const (
	VerdictUnknown Verdict = ""
	Majority       Verdict = "majority"  // Consul has a leader, or most voters answer directly
	Undecided      Verdict = "undecided" // too early to decide
	Minority       Verdict = "minority"  // cut off from most voters for minority_after
	Isolated       Verdict = "isolated"  // cut off, and no outside host answers, or the node seems to be removed
)

// OtherCA ends the reason of a verdict if the other voters have another CA.
const OtherCA = "have another CA; this node may have been removed"

// IsCutOff reports whether the node is known to be cut off from the majority.
func (v Verdict) IsCutOff() bool { return v == Minority || v == Isolated }

// VerdictReport is the file verdict.json in the run directory.
type VerdictReport struct {
	Verdict Verdict   `json:"verdict"`
	Reason  string    `json:"reason"`
	Reached []string  `json:"reached"` // voters that answered directly, sorted, this node included
	Missing []string  `json:"missing"` // voters that did not
	At      time.Time `json:"at"`

	// UnusableLeader names Consul's leader if this voter hears it, but has long got no answer from it,
	// if gossip has long lost it, or if probes of it keep timing out. It is AnyLeader if this voter
	// has long heard none.
	UnusableLeader string `json:"unusable_leader,omitempty"`

	BootedAt time.Time `json:"booted_at,omitzero"` // set until the wait after that boot is over
}

// AnyLeader stands for Consul's leader, whichever voter that is.
const AnyLeader = "*"

// Mode describes whether a node accepts writes, and whether they are safe.
type Mode string

// The modes. A Closed node accepts no writes.
const (
	Closed       Mode = ""
	MajorityMode Mode = "majority" // active, with a valid lease
	AtRiskMode   Mode = "minority" // active in a minority: writes are at risk
)

// Role is a node's current role for clients. It is also the node's tag in Consul's DNS.
type Role string

// The roles. A node has RoleNone if it offers nothing to clients, or if it serves a minority.
const (
	RoleNone    Role = ""
	RoleActive  Role = "active"
	RoleStandby Role = "standby" // streams from the active node
	RoleRunner  Role = "runner"
)

// Report is the status that a node gives to its peers and to operators.
type Report struct {
	Node      string       `json:"node"`
	Cluster   string       `json:"cluster"`
	State     State        `json:"state"`
	Reason    string       `json:"reason"`
	Since     time.Time    `json:"since"`
	Epoch     Epoch        `json:"epoch"`
	Promise   Epoch        `json:"promise"`
	Open      bool         `json:"open"` // has a valid lease, or is a paused primary
	Mode      Mode         `json:"mode,omitempty"`
	Position  wal.Position `json:"position"`
	History   wal.History  `json:"history,omitempty"`
	Upstream  string       `json:"upstream,omitempty"`
	LagBytes  *int64       `json:"lag_bytes"` // null: unknown
	Quorum    Quorum       `json:"quorum"`
	Version   string       `json:"version"`
	Services  []Unit       `json:"services"`
	SystemID  string       `json:"system_id"`
	Streaming bool         `json:"streaming"`
	Follows   Epoch        `json:"follows,omitempty"`   // the epoch it follows, once it allows clients
	Partition *Partition   `json:"partition,omitempty"` // set while it holds a minority's writes
	Paused    bool         `json:"paused,omitempty"`    // knows that the cluster is paused
	NotReady  string       `json:"not_ready,omitempty"` // why no node may hand over to it now
	Warning   string       `json:"warning,omitempty"`   // why another node is a better choice
	Undecided string       `json:"undecided,omitempty"` // why its elections have no winner

	Elected   string    `json:"elected,omitempty"`   // the node that it last saw elected
	ElectedAt time.Time `json:"elected_at,omitzero"` // the time of that election
	// ConsulOutdated is set while it ignores Consul's state, because it has seen a newer one.
	ConsulOutdated bool `json:"consul_outdated,omitempty"`
	// PromotionError says why its last promotion has failed, if that was a short time ago.
	PromotionError string `json:"promotion_error,omitempty"`
	// LockProblem says why a standby that streams could not take the leader lock now.
	LockProblem string `json:"lock_problem,omitempty"`
	// ReplayHangs is set while a standby receives WAL and replays none, without a visible cause.
	ReplayHangs bool `json:"replay_hangs,omitempty"`
	// WALHangs is Database.WALHangs.
	WALHangs bool `json:"wal_hangs,omitempty"`
	// LoginsWait is set while new sessions wait for a lock on a system catalog.
	LoginsWait bool `json:"logins_wait,omitempty"`
	// StateReadOnly is set while a manager cannot write its state file, and so answers no election.
	StateReadOnly bool `json:"state_read_only,omitempty"`
	// WatcherDown is set while consul-watcher's verdict is missing or stale.
	WatcherDown bool `json:"watcher_down,omitempty"`

	// Members lists the nodes that its API accepts. Former versions leave it empty.
	Members []string `json:"members,omitempty"`

	// Downstream lists the standbys that stream from its PostgreSQL. Former versions leave it empty.
	Downstream []string `json:"downstream,omitempty"`

	// ObservedAt and Replayed are those of Database. Former versions leave them zero.
	ObservedAt time.Time `json:"observed_at,omitzero"`
	Replayed   wal.LSN   `json:"replayed,omitempty"`

	// Incompatible is set if the host has other collations, or lacks an extension. Warning says how.
	Incompatible bool `json:"collations_differ,omitempty"`
	// ProgressIn is the epoch whose active node should keep waiting for this standby; see Progress.
	ProgressIn Epoch `json:"progress_in,omitempty"`

	Checks      AppChecks         `json:"checks,omitempty"`
	Programs    map[string]string `json:"programs,omitempty"`    // see ServicesReport
	Maintenance *Maintenance      `json:"maintenance,omitempty"` // as far as this node knows

	Files   FilesReport    `json:"files"`
	Config  []ConfigStatus `json:"config,omitempty"`
	Address AddressReport  `json:"address,omitzero"`

	Clock    time.Time      `json:"clock,omitzero"`
	LeaseAge time.Duration  `json:"lease_age_ns,omitempty"` // since the last renewal was sent
	Vitals   Vitals         `json:"vitals,omitzero"`
	Settings SettingsReport `json:"settings,omitzero"`

	CheckTimes map[string]time.Duration `json:"check_times_ns,omitempty"` // see ServicesReport
}

// Role returns the node's role for clients.
func (r Report) Role() Role {
	switch {
	case r.Mode == MajorityMode:
		return RoleActive
	case r.State == Standby && r.Streaming:
		return RoleStandby
	case r.State == RunnerState:
		return RoleRunner
	}
	return RoleNone
}

// ClaimsManagerRole reports whether r shows a role that a runner or a witness never has.
func (r Report) ClaimsManagerRole() bool {
	switch r.State {
	case "", Joining, RunnerState, WitnessState, Leaving:
		return r.Open || r.Mode != Closed || r.Address.Held
	}
	return true
}

// Unit is the status of one of the application's systemd units.
type Unit struct {
	Name    string `json:"name"`
	Leader  bool   `json:"leader"` // runs only on the active node
	Running Tri    `json:"running"`
}
