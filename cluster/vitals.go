package cluster

import (
	"time"
)

// Vitals is what the monitor knows about its own host. It is the file vitals.json in the run
// directory. The zero value means that the monitor does not run.
type Vitals struct {
	At  time.Time `json:"at"`
	PID int       `json:"pid"`

	HasConsul      bool     `json:"has_consul"`                // it can read Consul; a manager can also write
	Channels       []string `json:"channels,omitempty"`        // where it can send alerts
	ChannelProblem string   `json:"channel_problem,omitempty"` // why an alert is not sent
	TookOverIn     Epoch    `json:"took_over_in,omitempty"`    // see alert.Ledger

	// ConfigProblem says why the daemons could not use understudy.yaml now, such as "is invalid".
	ConfigProblem string `json:"config_problem,omitempty"`
	// Folders are those that understudy.yaml lists now, as in FilesReport.
	Folders map[string][]string `json:"folders,omitempty"`
	// EtcPaths are the paths that config: lists now, each with the units to reload or restart.
	EtcPaths map[string][]string `json:"etc_paths,omitempty"`
	// StatusPort is the port of status.listen in understudy.yaml now, or 0 if that is unknown.
	StatusPort int `json:"status_port,omitempty"`
	// Ports are those with which the node has joined, as membership.json has them.
	Ports Ports `json:"ports,omitzero"`

	// UnreadableKey names a file in cluster-ssl without which a daemon could not start again.
	UnreadableKey string `json:"unreadable_key,omitempty"`
	// NoCAKey is true on a manager whose ca.key is missing, damaged, or that of another CA.
	NoCAKey bool `json:"no_ca_key,omitempty"`
	// RenewalStuck is true if Consul or PostgreSQL has failed for long to take a new certificate.
	RenewalStuck bool `json:"renewal_stuck,omitempty"`

	// ClosedPorts has the ports of other voters that accept no new connection, as host:port.
	ClosedPorts []string `json:"closed_ports,omitempty"`
	// RoundTrips has the round-trip times to other voters, by their addresses.
	RoundTrips map[string]time.Duration `json:"round_trips,omitempty"`
	// UnitsRefused is true if systemd or polkit does not let the daemons control units.
	UnitsRefused bool `json:"units_refused,omitempty"`
	// Disabled has the units of the daemons that would not start at the next boot.
	Disabled []string `json:"disabled,omitempty"`
	// Crashing has the units of the daemons that were restarted again and again in the last minutes.
	Crashing []string `json:"crashing,omitempty"`
	// StrayServers has the addresses of Consul's servers that belong to no manager or witness.
	StrayServers []string `json:"stray_servers,omitempty"`
	// RaftBehind is true if this node's Consul server does not store the leader's changes.
	RaftBehind bool `json:"raft_behind,omitempty"`
	// RaftLost is true on a voter whose Raft log was deleted.
	RaftLost bool `json:"raft_lost,omitempty"`
	// FullTempDirs has /tmp or /dev/shm if it is full. A daemon or PostgreSQL could not start then.
	FullTempDirs []string `json:"full_temp_dirs,omitempty"`

	StateLost   bool      `json:"state_lost,omitempty"` // membership.json is gone
	Disks       []Disk    `json:"disks,omitempty"`
	CertExpires time.Time `json:"cert_expires,omitzero"`
	CAExpires   time.Time `json:"ca_expires,omitzero"`
	KeptWrites  []string  `json:"kept_writes,omitempty"` // the IDs of exports that hold writes

	Backups BackupReport `json:"backups,omitzero"`
	Jobs    JobsReport   `json:"jobs,omitzero"`
}

// Disk is the file system of a folder.
type Disk struct {
	Path string `json:"path"`
	Free int64  `json:"free"`
	Size int64  `json:"size"`

	// Both are zero if the file system has no limit, as btrfs, or the node has an older version.
	FreeInodes uint64 `json:"free_inodes,omitempty"`
	Inodes     uint64 `json:"inodes,omitempty"`
}

// IsLow reports whether an operator should make room soon. A tenth of a large disk is plenty.
func (d Disk) IsLow() bool { return d.Free < min(d.Size/10, 20<<30) || d.Free < 2*roomFrom }

// IsFull reports whether the next write may fail. A small disk is not full for its size alone.
func (d Disk) IsFull() bool { return d.Free < min(d.Size/10, fullBelow) }

// IsLowOnInodes is IsLow for inodes. It holds long before file-sync stops at its reserve.
func (d Disk) IsLowOnInodes() bool { return d.FreeInodes < min(d.Inodes/10, 1_000_000) }

// IsOutOfInodes reports whether the creation of a file may fail soon.
func (d Disk) IsOutOfInodes() bool { return d.FreeInodes < min(d.Inodes/100, 1000) }
