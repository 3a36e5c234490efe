package handlerrunner

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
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
	// explainEvery is how often the log says why a fault causes no hand-over.
	explainEvery = 30 * time.Second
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

	// triedAt has the targets for which this node stepped down after a fault, and which have not
	// opened since. They cannot report that try themselves. Only watchFaults uses it.
	triedAt map[string]time.Time

	explainedAt time.Time // see explainEvery; only for watchFaults
}

// watchPreferred hands over to the preferred primary when that is due, until ctx ends. Standbys
// track its health too, because any of them may become active.
func (a *autoHandOver) watchPreferred(ctx context.Context) {
	ticker := time.NewTicker(failbackPeriod)
	defer ticker.Stop()
	var preferred string
	var past election.Failback
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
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
	held := len(a.Files().Held) > 0 // a hand-over would undo that removal
	possible := !elected && !held && !view.Paused() && view.Maintenance() == nil &&
		a.lock.mode() == cluster.MajorityMode && a.isHealthy(ctx, view, preferred)
	next, due := past.Next(time.Now(), elected, possible, delay)
	if !due {
		return next
	}
	why := fmt.Sprintf("%s is the preferred primary and has been healthy for %s", preferred, next.Wait(delay))
	a.Journal.Write(cluster.EventFailback, view.Elected.Epoch, why, nil)
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	if err := a.handOver.to(ctx, request{target: preferred, why: why, failback: true}); err != nil {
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

// watchFaults hands over when the application or a folder fails on the active node, until ctx ends.
func (a *autoHandOver) watchFaults(ctx context.Context) {
	var watch election.FaultWatch
	for wait.Sleep(ctx, watchPeriod) == nil {
		if l := a.view.get().Leader; l.Held && l.Ready {
			delete(a.triedAt, l.Node)
		}
		var due []election.Fault
		watch, due = watch.Next(a.observe(), watchPeriod)
		for _, fault := range due {
			if r := a.requestFor(ctx, fault); r.target != "" {
				a.leave(ctx, fault, r)
				break
			}
		}
	}
}

func (a *autoHandOver) observe() election.AppObservation {
	o := election.AppObservation{Self: a.Node, Active: a.lock.mode() == cluster.MajorityMode}
	if o.Active {
		o.View, o.Checks, o.FolderFails = a.view.get(), a.Services().Checks, a.Files().Broken
		o.UnitFails = a.units.problemOutsideMaintenance(slices.Concat(a.AlwaysUnits, a.LeaderUnits)) != ""
		o.StartHeldUp = a.units.isStartHeldUp()
	}
	return o
}

// requestFor returns the hand-over that cures a fault. It has no target if none does.
func (a *autoHandOver) requestFor(ctx context.Context, fault election.Fault) request {
	why := a.describe(ctx, fault)
	if why == "" {
		return request{}
	}
	cures := func(r cluster.Report) bool { return fault.IsCuredBy(r, a.Files(), a.view.get().Maintenance()) }
	comesFirst := func(r cluster.Report) bool {
		if fault == election.FolderFault {
			return election.MissingChanges(r, a.Files()) == 0
		}
		return r.Warning == "" && r.Files.KeepsUp()
	}
	target, refusals := a.firstStandby(ctx, func(r cluster.Report) bool { return cures(r) && comesFirst(r) })
	if target == "" {
		target, refusals = a.firstStandby(ctx, cures)
	}
	if len(refusals) > 0 && time.Since(a.explainedAt) >= explainEvery {
		a.explainedAt = time.Now()
		a.Log.Warn("no standby can take over after a fault", "fault", why, "reason", strings.Join(refusals, "; "))
	}
	// The files do not hold this up. This node lives, so its successor merges them.
	return request{target: target, why: why, skipFiles: true, fault: true}
}

// describe says what fails. For the application it returns "" while the services check passes:
// check-runner gives units time to restart.
func (a *autoHandOver) describe(ctx context.Context, fault election.Fault) string {
	if fault == election.FolderFault {
		return "on " + a.Node + ", " + a.Files().Problem
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	failing, err := a.Failing(ctx, a.Node)
	output, fails := failing[string(cluster.CheckServices)]
	if err != nil || !fails {
		return ""
	}
	if strings.HasPrefix(output, cluster.NoResult) { // the TTL can end before check-runner posts the reason
		units := a.units.problemOutsideMaintenance(slices.Concat(a.AlwaysUnits, a.LeaderUnits))
		output = cmp.Or(units, a.Services().Checks.Outside(a.view.get().Maintenance()).Problem(), output)
	}
	return fmt.Sprintf("the services check of %s failed: %s", a.Node, output)
}

// leave hands over because of a fault.
func (a *autoHandOver) leave(ctx context.Context, fault election.Fault, r request) {
	try, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	err := a.handOver.to(try, r)
	if a.lock.mode() != cluster.MajorityMode {
		a.triedAt[r.target] = time.Now()
	}
	if err != nil {
		a.Log.Warn("the hand-over after a fault failed", "fault", r.why, "target", r.target, "error", err)
		_ = wait.Sleep(ctx, steadyAfter)
	}
	if fault != election.FolderFault && a.lock.mode() != cluster.MajorityMode {
		a.eligibility.recordAppFailure()
	}
}

// firstStandby returns the most preferred standby that can take over and is suitable, or else why
// none is. One with a warning or stale files comes last. One that has failed to take over has had
// its try.
func (a *autoHandOver) firstStandby(ctx context.Context, suitable func(cluster.Report) bool) (target string, refusals []string) {
	view, db := a.view.get(), a.db.cached()
	if db.Primary != cluster.Yes { // checkTarget would blame their lag
		return "", []string{"PostgreSQL on " + a.Node + " does not report its standbys"}
	}
	var withWarning string
	for _, name := range election.ByPreference(view, a.otherManagers(view)) {
		if time.Since(a.triedAt[name]) < failureMemory {
			refusals = append(refusals, name+" has recently failed to take over")
			continue
		}
		try, cancel := context.WithTimeout(ctx, requestTimeout)
		r, err := a.handOver.checkTarget(try, view, db, name)
		cancel()
		switch {
		case err != nil:
			refusals = append(refusals, err.Error())
		case !suitable(r):
			refusals = append(refusals, name+" has a failing check, a warning or missing files")
		case r.Warning == "" && r.Files.StaleReason(a.HasFolders) == "":
			return name, nil
		default:
			withWarning = cmp.Or(withWarning, name)
		}
	}
	if withWarning != "" {
		return withWarning, nil
	}
	return "", refusals
}
