// Package quorum decides which standbys must confirm a commit, and how to change them so that the
// next election still finds every acknowledged commit. Start with [Plan].
package quorum

import (
	"fmt"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// Covers reports whether it is safe to publish s while PostgreSQL uses q. It is safe if every
// group that satisfies an election under s overlaps every group that can acknowledge a commit under
// q. Formally, each subset of q.Members of size q.K intersects each subset of s.Members of size
// len(s.Members)-s.K+1.
//
// This is the invariant of Patroni's quorum commit
// (https://patroni.readthedocs.io/en/latest/replication_modes.html), extended to sets that change.
func Covers(s cluster.SyncSet, q cluster.Quorum) bool {
	outside := len(without(q.Members, s.Members...))
	return q.K-outside >= s.K
}

// Desired returns the quorum for a cluster with that many managers. standbys are the nodes
// that stream and have caught up. K standbys and the active node together form a majority. In mode
// Available, K shrinks to the number of standbys.
func Desired(mode cluster.SyncMode, managers int, standbys []string) cluster.Quorum {
	k := managers / 2
	if mode == cluster.Available {
		k = min(k, len(standbys))
	}
	if mode == cluster.Async || k == 0 {
		return cluster.Quorum{}
	}
	return cluster.Quorum{Members: union(standbys, nil), K: k}
}

// Initial returns the quorum that a new active node starts with, given its possible standbys.
// In mode Available it leaves out the former active node, unless that lowers K. That node returns
// late, and leaving it out avoids a change of quorum while writes are waiting.
//
// Two managers with a witness leave it out after a failure even so. Writes would otherwise wait for
// the failed node a second time, until it is dropped from the sync set.
func Initial(v cluster.View, standbys []string) cluster.Quorum {
	mode, managers := v.SyncMode(), len(v.Managers())
	all := Desired(mode, managers, standbys)
	rest := Desired(mode, managers, without(standbys, v.Sync.Active))
	if mode == cluster.Available && (rest.K == all.K || len(v.Witnesses()) > 0 && !v.Leader.HandingOver) {
		return rest
	}
	return all
}

// Narrow returns the quorum for mode Strict. all has every other manager. Narrow leaves out those
// that do not stream and that the published set does not name, as a member or as its active node,
// unless fewer than K would remain. A manager that is still joining answers no election, so as a
// member it would block a failover.
func Narrow(all cluster.Quorum, published cluster.SyncSet, streaming []string) cluster.Quorum {
	unproven := without(all.Members, slices.Concat(streaming, published.Members, []string{published.Active})...)
	if rest := without(all.Members, unproven...); len(rest) >= all.K {
		all.Members = rest
	}
	return all
}

// RemovalStopsCommits reports whether commits would wait for missing standbys after the removal of
// name. working has the active node and the standbys that stream. The removal of any other node
// makes nothing worse.
func RemovalStopsCommits(v cluster.View, name string, working []string) bool {
	left := len(without(working, name)) - 1 // one of them is active then
	return v.SyncMode() == cluster.Strict && slices.Contains(working, name) &&
		max(left, 0) < Desired(cluster.Strict, len(v.Managers())-1, nil).K
}

// IsWorthWaiting reports whether the winner of an epoch should keep waiting for the standbys of
// want. others are the other managers now. missing has the reports of those standbys that answer
// and do not have the new timeline yet. db is the winner's database.
//
// Giving up aborts a rewind or a clone, so it waits for any standby that makes progress. Otherwise
// an election may help: another node may reach more standbys, or have a minority's database that is
// to be kept. But none helps while nobody answers and the others are too few to serve alone.
//
// A clone without a report belongs to a join, which starts the daemons only afterwards. It is worth
// waiting for if it completes the quorum.
func IsWorthWaiting(want cluster.Quorum, epoch cluster.Epoch, others []string, missing []cluster.Report, db cluster.Database) bool {
	if len(missing) == 0 {
		streaming := slices.DeleteFunc(db.FlushedUpTo(0), func(name string) bool { return !slices.Contains(want.Members, name) })
		cloneSuffices := db.Clones() > 0 && len(streaming)+db.Clones() >= want.K
		return (cloneSuffices || len(others) <= want.K) && slices.Equal(union(others, nil), want.Members)
	}
	return slices.ContainsFunc(missing, func(r cluster.Report) bool { return r.ProgressIn == epoch })
}

// Step is the next step towards the wanted quorum. At most one of Publish, Apply and Wait is
// set.
type Step struct {
	Publish *cluster.SyncSet // write the sync key
	Apply   *cluster.Quorum  // set synchronous_standby_names, and verify that it is in effect
	Wait    bool             // wait until K of the wanted members have flushed past the change
	Reason  string
}

// Plan returns the next step of a change of quorum. The published set covers PostgreSQL's
// quorum at every moment, even if the active node dies between two steps:
//
//  1. Publish the union of the old and new members, with the lower K. An election then asks every
//     node that may have confirmed a commit under either quorum.
//  2. Change the quorum in PostgreSQL.
//  3. Publish the new set, once K of its members have flushed all WAL from before the change.
//
// flushed reports whether the condition of step 3 holds.
func Plan(published cluster.SyncSet, inEffect, want cluster.Quorum, flushed bool) Step {
	goal := published
	goal.Members, goal.K = want.Members, want.K
	if inEffect.Equal(want) {
		switch {
		case equal(published, goal):
			return Step{Reason: "the sync set is up to date"}
		case want.K > 0 && !flushed:
			return Step{Wait: true, Reason: fmt.Sprintf("waiting until %s have flushed the WAL from before the change", want)}
		}
		return Step{Publish: &goal, Reason: fmt.Sprintf("commits are confirmed by %s", want)}
	}
	bridge := published
	bridge.Members, bridge.K = union(published.Members, want.Members), min(published.K, want.K)
	if !Covers(published, want) {
		return Step{Publish: &bridge, Reason: fmt.Sprintf("commits will be confirmed by %s", want)}
	}
	return Step{Apply: &want, Reason: fmt.Sprintf("making commits wait for %s", want)}
}

func equal(s, o cluster.SyncSet) bool {
	return s.Epoch == o.Epoch && s.Active == o.Active && s.K == o.K && slices.Equal(union(s.Members, nil), union(o.Members, nil))
}

// without returns the names that are not in drop, in their original order.
func without(names []string, drop ...string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(n string) bool { return slices.Contains(drop, n) })
}

// union returns the names in a or b, sorted and without duplicates.
func union(a, b []string) []string {
	u := slices.Concat(a, b)
	slices.Sort(u)
	return slices.Compact(u)
}
