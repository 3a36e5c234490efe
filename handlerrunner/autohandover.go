package handlerrunner

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// failbackAfter is how long the preferred primary must be healthy before it becomes active
	// again. check_ttl_multiplier stretches it.
	failbackAfter = 60 * time.Second
	// failbackPeriod is how often the preferred primary is checked.
	failbackPeriod = 2 * time.Second
	// handOverTimeout bounds a hand-over, whose checkpoint may take long.
	handOverTimeout = 10 * time.Minute
	// provenAfter is how long the application must work on the active node to show that it does not
	// fail wherever it is active.
	provenAfter = 5 * time.Minute
	// brokenFolderAfter is how long a folder may fail on the active node before it hands over.
	brokenFolderAfter = 5 * time.Second
)

// autoHandOver starts the hand-overs that no operator asks for: back to the preferred primary, and
// away from a node on which the application or one of its folders fails.
type autoHandOver struct {
	*Options
	view        *viewCache
	db          *localDatabase
	units       *appUnits
	lock        *leaderLock
	eligibility *eligibility
	handOver    *handOver
}

// watchPreferred hands over to the preferred primary when that is due, until ctx ends. Standbys
// track its past too, because any of them may become active.
func (a *autoHandOver) watchPreferred(ctx context.Context) {
	tick := time.NewTicker(failbackPeriod)
	defer tick.Stop()
	var preferred string
	var past election.Failback
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		view := a.view.get()
		if p := view.Options("").Get("preferred_primary"); p != preferred {
			preferred, past = p, election.Failback{}
		}
		if preferred != "" {
			past = a.failBackIfDue(ctx, view, preferred, past)
		}
	}
}

func (a *autoHandOver) failBackIfDue(ctx context.Context, view cluster.View, preferred string, past election.Failback) election.Failback {
	delay := view.Options("").Stretch(failbackAfter)
	elected := view.Elected.Node == preferred
	possible := !elected && !view.Paused() && view.Maintenance() == nil &&
		a.lock.mode() == cluster.MajorityMode && a.isHealthy(ctx, view, preferred)
	next, due := past.Next(time.Now(), elected, possible, delay)
	if !due {
		return next
	}
	why := fmt.Sprintf("%s is the preferred primary and has been healthy for %s", preferred, next.Wait(delay))
	a.Journal.Write(cluster.EventFailback, view.Elected.Epoch, why, nil)
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	if err := a.handOver.to(ctx, request{target: preferred, why: why}); err != nil {
		next = next.Failed()
		a.Log.Warn("failback to the preferred primary failed", "node", preferred, "error", err, "next_try_after", next.Wait(delay))
		return next
	}
	return next.Elected(time.Now())
}

// isHealthy reports whether a node streams, confirms commits, keeps up with the files, passes its
// application checks, and has no warning.
func (a *autoHandOver) isHealthy(ctx context.Context, view cluster.View, node string) bool {
	if view.SyncMode() != cluster.Async && !slices.Contains(view.Sync.Members, node) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	r, err := a.handOver.checkTarget(ctx, view, a.db.cached(), node)
	if err != nil {
		a.Log.Debug("the preferred primary is not ready", "node", node, "error", err)
	}
	return err == nil && r.Warning == "" && r.Files.KeepsUp() && r.Checks.Steady()
}

// watchUnits hands over when the application fails on the active node and a standby is better.
// Otherwise the node stays active: its database still works.
func (a *autoHandOver) watchUnits(ctx context.Context) {
	var worked time.Duration // how long the application has worked here in this term
	for wait.Sleep(ctx, unitsPeriod) == nil {
		if a.lock.mode() != cluster.MajorityMode {
			worked = 0
			continue
		}
		view := a.view.get()
		checks := a.Services().Checks.Outside(view.Maintenance())
		_, checkFails := checks.First(cluster.AppFailing)
		fails := checkFails || a.units.lastProblem(slices.Concat(a.AlwaysUnits, a.LeaderUnits)) != ""
		if !fails && checks.Steady() && view.Maintenance() == nil {
			worked += unitsPeriod
		}
		if !fails || view.Paused() {
			continue
		}
		output, target := a.betterStandby(ctx, worked >= provenAfter)
		if target == "" {
			continue
		}
		// The files do not hold this up. This node lives, so its successor merges them.
		why := fmt.Sprintf("the services check of %s failed: %s", a.Node, output)
		try, cancel := context.WithTimeout(ctx, handOverTimeout)
		err := a.handOver.to(try, request{target: target, why: why, skipFiles: true})
		cancel()
		if err != nil {
			a.Log.Warn("the application is failing, and the hand-over failed too", "target", target, "error", err)
			_ = wait.Sleep(ctx, steadyAfter)
		}
		if a.lock.mode() != cluster.MajorityMode {
			a.eligibility.recordAppFailure()
		}
	}
}

// watchFolders hands over when a whole folder fails on the active node. The application would
// otherwise serve without its files, and write new ones to a disk that is not replicated.
func (a *autoHandOver) watchFolders(ctx context.Context) {
	var broken time.Duration
	for wait.Sleep(ctx, foldersPeriod) == nil {
		view := a.view.get()
		if a.lock.mode() != cluster.MajorityMode || view.Paused() || view.Maintenance() != nil || !a.Files().Broken {
			broken = 0
			continue
		}
		if broken += foldersPeriod; broken < a.view.stretch(brokenFolderAfter) {
			continue
		}
		broken = 0
		target := a.firstStandby(ctx, func(r cluster.Report) bool {
			return !r.Files.At.IsZero() && r.Files.Problem == "" && r.Files.Lacks.Changes == 0 && !r.CollationsDiffer
		})
		if target == "" {
			continue
		}
		try, cancel := context.WithTimeout(ctx, handOverTimeout)
		err := a.handOver.to(try, request{target: target, why: "on " + a.Node + ", " + a.Files().Problem, skipFiles: true})
		cancel()
		if err != nil {
			a.Log.Warn("a folder is failing, and the hand-over failed too", "target", target, "error", err)
		}
	}
}

// betterStandby returns the output of this node's services check, and a standby that would do
// better. It returns no standby while the check passes: check-runner gives units time to restart.
//
// A standby on which the application has failed recently is better only if the fault is local: it
// is known to lie with this node, not with the active role.
func (a *autoHandOver) betterStandby(ctx context.Context, local bool) (output, target string) {
	try, cancel := context.WithTimeout(ctx, requestTimeout)
	failing, err := a.Failing(try, a.Node)
	cancel()
	output, fails := failing[string(cluster.CheckServices)]
	if err != nil || !fails {
		return "", ""
	}
	return output, a.firstStandby(ctx, func(r cluster.Report) bool {
		return r.Checks.Outside(a.view.get().Maintenance()).Steady() && (r.Warning == "" || local && !r.CollationsDiffer)
	})
}

// firstStandby returns the most preferred standby that can take over and is suitable, or "".
func (a *autoHandOver) firstStandby(ctx context.Context, suitable func(cluster.Report) bool) string {
	view, db := a.view.get(), a.db.cached()
	for _, name := range election.ByPreference(view, a.otherManagers(view)) {
		try, cancel := context.WithTimeout(ctx, requestTimeout)
		r, err := a.handOver.checkTarget(try, view, db, name)
		cancel()
		if err == nil && suitable(r) {
			return name
		}
	}
	return ""
}
