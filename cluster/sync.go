package cluster

import (
	"fmt"
	"slices"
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
// commits. Each such commit was flushed by K of Members, and by Leader, the active node of Epoch.
// If K is 0, only Leader is known to have them.
type SyncSet struct {
	Epoch   Epoch    `json:"epoch"`
	Leader  string   `json:"leader"`
	Members []string `json:"members"` // sorted
	K       int      `json:"k"`
}

// Quorum is what PostgreSQL waits for: K of Members must flush a commit before it is acknowledged.
// If K is 0, commits do not wait.
type Quorum struct {
	Members []string `json:"members"` // sorted
	K       int      `json:"k"`
}

// UnknownQuorum returns a value that equals no real quorum. It makes PlanSync apply the wanted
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
	return q.K == o.K && (q.K == 0 || sameSet(q.Members, o.Members))
}

// Covered reports whether it is safe to publish s while PostgreSQL uses q. It is safe if every
// group that satisfies an election under s overlaps every group that can acknowledge a commit under
// q. Formally, each subset of q.Members of size q.K intersects each subset of s.Members of size
// len(s.Members)-s.K+1.
//
// This is the invariant of Patroni's quorum commit
// (https://patroni.readthedocs.io/en/latest/replication_modes.html), extended to sets that change.
func (s SyncSet) Covered(q Quorum) bool {
	outside := len(without(q.Members, s.Members...))
	return q.K-outside >= s.K
}

// DesiredQuorum returns the quorum for a cluster with that many managers. standbys are the nodes
// that stream and have caught up. K standbys and the active node together form a majority. In mode
// Available, K shrinks to the number of standbys.
func DesiredQuorum(mode SyncMode, managers int, standbys []string) Quorum {
	k := managers / 2
	if mode == Available {
		k = min(k, len(standbys))
	}
	if mode == Async || k == 0 {
		return Quorum{}
	}
	return Quorum{Members: union(standbys, nil), K: k}
}

// InitialQuorum returns the quorum that a new active node starts with, given its possible standbys.
// In mode Available it leaves out the former active node, unless that lowers K. That node returns
// late, and leaving it out avoids a change of quorum while writes are waiting.
func InitialQuorum(v View, standbys []string) Quorum {
	mode, managers := v.SyncMode(), len(v.Managers())
	all := DesiredQuorum(mode, managers, standbys)
	if rest := DesiredQuorum(mode, managers, without(standbys, v.Sync.Leader)); mode == Available && rest.K == all.K {
		return rest
	}
	return all
}

// SyncStep is the next step towards the wanted quorum. At most one of Publish, Apply and Wait is
// set.
type SyncStep struct {
	Publish *SyncSet // write the sync key
	Apply   *Quorum  // set synchronous_standby_names, and verify that it is in effect
	Wait    bool     // wait until K of the wanted members have flushed past the change
	Reason  string
}

// PlanSync returns the next step of a change of quorum. The published set covers PostgreSQL's
// quorum at every moment, even if the active node dies between two steps:
//
//  1. Publish the union of the old and new members, with the lower K. An election then asks every
//     node that may have confirmed a commit under either quorum.
//  2. Change the quorum in PostgreSQL.
//  3. Publish the new set, once K of its members have flushed all WAL from before the change.
//
// flushed reports whether the condition of step 3 holds.
func PlanSync(published SyncSet, inEffect, want Quorum, flushed bool) SyncStep {
	goal := SyncSet{published.Epoch, published.Leader, want.Members, want.K}
	if inEffect.Equal(want) {
		switch {
		case published.equal(goal):
			return SyncStep{Reason: "the sync set is up to date"}
		case want.K > 0 && !flushed:
			return SyncStep{Wait: true, Reason: fmt.Sprintf("waiting until %s have flushed the WAL from before the change", want)}
		}
		return SyncStep{Publish: &goal, Reason: fmt.Sprintf("commits are confirmed by %s", want)}
	}
	bridge := SyncSet{published.Epoch, published.Leader, union(published.Members, want.Members), min(published.K, want.K)}
	if !published.Covered(want) {
		return SyncStep{Publish: &bridge, Reason: fmt.Sprintf("commits will be confirmed by %s", want)}
	}
	return SyncStep{Apply: &want, Reason: fmt.Sprintf("making commits wait for %s", want)}
}

func (s SyncSet) equal(o SyncSet) bool {
	return s.Epoch == o.Epoch && s.Leader == o.Leader && s.K == o.K && sameSet(s.Members, o.Members)
}

// Needed returns how many members must answer an election to guarantee that one of them holds every
// acknowledged commit.
func (s SyncSet) Needed() int { return len(s.Members) - s.K + 1 }

// Enough reports whether one of the nodes that answered must hold every acknowledged commit. That
// takes either the set's Leader or Needed of its members. If K is 0, it takes the Leader.
func (s SyncSet) Enough(answered []string) bool {
	if s.Epoch == 0 || slices.Contains(answered, s.Leader) {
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
