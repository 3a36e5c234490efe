package handlerrunner

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// A node with a warning is active only while no node without one can be.

const (
	// The periods differ from the driver's tick, so that the simulator's order never depends on chance.
	unitsPeriod      = tick - 13*time.Millisecond - time.Nanosecond
	collationsPeriod = time.Minute + time.Nanosecond

	// leaderUnitMemory is how long a node is avoided after a leader unit has failed on it. A standby
	// cannot try that unit, so a bad release would otherwise move the database from node to node.
	leaderUnitMemory = 30 * time.Minute
)

// warning returns why another node should rather be active, apart from units that fail now.
func (h *Handler) warning() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ago := time.Since(h.leaderUnitFailed); h.collations == "" && ago < leaderUnitMemory {
		return fmt.Sprintf("a leader unit failed there %s ago", ago.Round(time.Second))
	}
	return h.collations
}

// watchUnits hands over when the application fails on the active node and a standby is better.
// Otherwise the node stays active: its database still works.
func (h *Handler) watchUnits(ctx context.Context) {
	for sleep(ctx, unitsPeriod) == nil {
		always, leader := h.failingUnit(h.AlwaysUnits), h.failingUnit(h.LeaderUnits)
		if always == "" && leader == "" || h.Mode() != cluster.MajorityMode || h.View().Paused() {
			continue
		}
		output, target := h.betterStandby(ctx, always != "")
		if target == "" {
			continue
		}
		// The files do not hold this up. This node lives, so its successor merges them.
		try, cancel := context.WithTimeout(ctx, bringWithin)
		err := h.HandOver(try, target, fmt.Sprintf("the services check of %s failed: %s", h.Node, output), true)
		cancel()
		if err != nil {
			h.Log.Warn("the application fails here, and the hand-over has failed too", "target", target, "error", err)
			_ = sleep(ctx, steadyAfter)
		}
		if always == "" && h.Mode() != cluster.MajorityMode {
			h.mu.Lock()
			h.leaderUnitFailed = time.Now()
			h.mu.Unlock()
		}
	}
}

// failingUnit describes the first of the units that does not run steadily.
func (h *Handler) failingUnit(units []string) (problem string) {
	for _, unit := range units {
		problem = cmp.Or(problem, h.ails(unit, h.running(unit)))
	}
	return problem
}

// betterStandby returns the output of this node's services check, and a standby that would do better.
// It returns no standby while the check passes: check-runner gives units time to restart.
func (h *Handler) betterStandby(ctx context.Context, alwaysFails bool) (output, target string) {
	try, cancel := context.WithTimeout(ctx, askWithin)
	failing, err := h.Failing(try, h.Node)
	cancel()
	output, fails := failing[string(cluster.CheckServices)]
	if err != nil || !fails {
		return "", ""
	}
	view, _, db := h.snapshot()
	for _, name := range view.ByPreference(h.others(view)) {
		try, cancel := context.WithTimeout(ctx, askWithin)
		r, err := h.ready(try, view, db, name)
		cancel()
		if err == nil && (r.Warning == "" || alwaysFails && !r.CollationsDiffer) {
			return output, name
		}
	}
	return output, ""
}

// watchCollations notices when this host sorts text in another order than the indexes do.
func (h *Handler) watchCollations(ctx context.Context) {
	for pause := unitsPeriod / 2; sleep(ctx, pause) == nil; {
		view, _, db := h.snapshot()
		if pause = unitsPeriod; db.Running != cluster.Yes {
			continue
		}
		try, cancel := context.WithTimeout(ctx, actWithin)
		mismatch, err := h.Postgres.CheckCollations(try)
		cancel()
		if pause = collationsPeriod; err != nil {
			h.Log.Warn("collations not checked", "error", err)
			continue
		}
		h.mu.Lock()
		changed := mismatch != h.collations
		h.collations = mismatch
		h.mu.Unlock()
		if changed {
			h.Journal.Write(cluster.EventCollation, view.NextMaster.Epoch, h.Node+": "+cmp.Or(mismatch, "its collations match the indexes again"), nil)
		}
	}
}
