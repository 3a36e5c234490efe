package cluster

import (
	"fmt"
	"slices"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// SyncMode selects what happens to commits while standbys are missing.
type SyncMode string

// The sync modes: see the option sync_mode.
const (
	Strict    SyncMode = "strict"
	Available SyncMode = "available"
	Async     SyncMode = "async"
)

// SyncSet is the value of the sync key. It tells an election which nodes may hold acknowledged
// commits. Each such commit was flushed by K of Members, and by Active, the active node of Epoch.
// If K is 0, only Active is known to have them.
type SyncSet struct {
	Epoch   Epoch    `json:"epoch"`
	Active  string   `json:"active"`
	Members []string `json:"members"` // sorted
	K       int      `json:"k"`

	// Floor is a recent position that Active and K of Members have reached. It reveals a disk that
	// has gone back in time, such as a virtual machine that was reverted to a snapshot.
	Floor wal.Position `json:"floor,omitzero"`

	// Written is a position that Active has flushed on the timeline of Floor. It is recent while K
	// is 0. In sync_mode async, max_lag_on_failover counts from it.
	Written wal.LSN `json:"written,omitempty"`
}

// FloorOf returns the floor for one node. Active's includes Written, because Floor stands still
// while K is 0. But a crash can move Active behind a position that may lie within a record.
func (s SyncSet) FloorOf(node string) wal.Position {
	if node == s.Active && s.Written.IsWithinPage() {
		s.Floor.LSN = max(s.Floor.LSN, s.Written)
	}
	return s.Floor
}

// Quorum is what PostgreSQL waits for: K of Members must flush a commit before it is acknowledged.
// If K is 0, commits do not wait.
type Quorum struct {
	Members []string `json:"members"` // sorted
	K       int      `json:"k"`
}

// UnknownQuorum returns a value that equals no real quorum. It makes quorum.Plan apply the wanted
// quorum again.
func UnknownQuorum() Quorum { return Quorum{K: -1} }

func (q Quorum) String() string {
	if q.K == 0 {
		return "nobody"
	}
	return fmt.Sprintf("any %d of %v", q.K, q.Members)
}

// Equal reports whether two quorums wait for the same confirmations.
func (q Quorum) Equal(o Quorum) bool {
	return q.K == o.K && (q.K == 0 || slices.Equal(slices.Sorted(slices.Values(q.Members)), slices.Sorted(slices.Values(o.Members))))
}

// Needed returns how many members must answer an election to guarantee that one of them holds every
// acknowledged commit.
func (s SyncSet) Needed() int { return len(s.Members) - s.K + 1 }

// Enough reports whether one of the nodes that answered must hold every acknowledged commit. That
// takes either Active or Needed of the members. If K is 0, it takes Active.
func (s SyncSet) Enough(answered []string) bool {
	if s.Epoch == 0 || slices.Contains(answered, s.Active) {
		return true
	}
	heard := 0
	for _, m := range s.Members {
		if slices.Contains(answered, m) {
			heard++
		}
	}
	return s.K > 0 && heard >= s.Needed()
}

// ReplayedByK returns how far K of the members have replayed, or zero. Unlike a flush position,
// that is the end of a whole record, so no restart can move a node back behind it.
//
// It leaves out a standby that is ahead, because a primary below the floor counts as reverted. A
// standby that replays a WAL switch jumps to the end of a segment that the primary still fills.
func (s SyncSet) ReplayedByK(primary Database) wal.LSN {
	var replayed []wal.LSN
	for _, d := range primary.Standbys {
		if slices.Contains(s.Members, d.Name) && max(d.Flushed, d.Replayed) <= primary.Position.LSN {
			replayed = append(replayed, d.Replayed)
		}
	}
	if s.K == 0 || len(replayed) < s.K {
		return 0
	}
	slices.Sort(replayed)
	return replayed[len(replayed)-s.K]
}
