package handlerrunner

import (
	"context"
	"fmt"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// eventRecorder records changes that the driver observes and that no action reports: a lost lock, a
// standby that streams again, a partition, an application check that fails. It records each once.
// Only the driver calls it.
type eventRecorder struct {
	*Options
	view       *viewCache
	db         *localDatabase
	background *background

	// What was recorded last:
	lostEpoch     cluster.Epoch
	followedEpoch cluster.Epoch
	followedAt    wal.LSN
	streamLost    bool // since then
	verdict       cluster.Verdict
	healWaits     bool
	failingChecks map[string]bool
}

func (e *eventRecorder) record(ctx context.Context, o cluster.Observation) {
	e.recordLostLock(ctx, o)
	e.recordFollowing(o)
	e.recordVerdict(o)
	e.recordWaitingHeal(o)
	e.recordChecks(o)
}

// recordLostLock looks up why the lock is free. It does so in the background, so that the election
// does not wait. A hand-over has an event of its own.
func (e *eventRecorder) recordLostLock(ctx context.Context, o cluster.Observation) {
	l := o.View.Leader
	if l.Held && l.Epoch == e.lostEpoch {
		e.lostEpoch = 0 // taken again for the same epoch
	}
	if !o.LockFree() || l.Node == "" || l.HandingOver || l.Epoch == e.lostEpoch {
		return
	}
	e.lostEpoch = l.Epoch
	seen := e.view.status().ChangedAt
	e.background.Go(func() {
		try, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		var why string
		if failing, err := e.Failing(try, l.Node); err != nil {
			why = fmt.Sprintf("%s lost the lock; its health checks could not be read: %v", l.Node, err)
		} else {
			why = cluster.WhyLost(l.Node, failing)
		}
		e.Journal.Write(cluster.EventLost, l.Epoch, why, cluster.Loss{Node: l.Node, Seen: seen, Why: why})
	})
}

// recordFollowing records a reconnect only once the standby has more WAL than at the last record.
// With a full disk it reconnects all the time, which would push other events out of the history.
func (e *eventRecorder) recordFollowing(o cluster.Observation) {
	db, l := e.db.cached(), o.View.Leader
	if !db.Streaming {
		e.streamLost = true
		return
	}
	resumed := e.streamLost && db.Position.LSN > e.followedAt
	if l.Epoch == e.followedEpoch && !resumed || !e.db.streamsFromActive(o) {
		return
	}
	e.followedEpoch, e.followedAt, e.streamLost = l.Epoch, db.Position.LSN, false
	e.Journal.Write(cluster.EventFollowing, l.Epoch, fmt.Sprintf("%s streams from %s, at %s", e.Node, l.Node, db.Position), db.Position)
}

func (e *eventRecorder) recordVerdict(o cluster.Observation) {
	epoch := o.View.Elected.Epoch
	switch {
	case o.Verdict.IsCutOff() && o.Verdict != e.verdict:
		v := e.Verdict()
		e.verdict = o.Verdict
		e.Journal.Write(cluster.EventVerdict, epoch, fmt.Sprintf("%s is cut off (%s): %s", e.Node, o.Verdict, v.Reason), v)
	case o.Verdict == cluster.Majority && e.verdict != cluster.VerdictUnknown:
		e.verdict = cluster.VerdictUnknown
		e.Journal.Write(cluster.EventVerdict, epoch, fmt.Sprintf("%s is in the majority again", e.Node), e.Verdict())
	}
}

// recordWaitingHeal records once in each pause that this node holds back its claim.
func (e *eventRecorder) recordWaitingHeal(o cluster.Observation) {
	switch {
	case !o.Paused:
		e.healWaits = false
	case o.HasClaim() && !e.healWaits:
		e.healWaits = true
		e.Journal.Write(cluster.EventHeal, o.View.Leader.Epoch, fmt.Sprintf(
			"%s has a minority's writes that %s lacks: the heal waits for 'understudy cluster resume'", e.Node, o.View.Leader.Node), nil)
	}
}

// recordChecks records a recovery only once it is steady, so that a check that comes and goes does
// not push other events out of the history.
func (e *eventRecorder) recordChecks(o cluster.Observation) {
	for _, c := range e.Services().Checks.Outside(o.View.Maintenance()) {
		switch recorded := e.failingChecks[c.Name]; {
		case !recorded && c.Status == cluster.AppFailing:
			e.failingChecks[c.Name] = true
			e.Journal.Write(cluster.EventCheck, o.View.Elected.Epoch, e.Node+": "+c.Failure(), c)
		case recorded && c.Steady:
			delete(e.failingChecks, c.Name)
			e.Journal.Write(cluster.EventCheck, o.View.Elected.Epoch, fmt.Sprintf("%s: check %s passes again", e.Node, c.Name), c)
		case c.Status == cluster.AppSkipped:
			delete(e.failingChecks, c.Name)
		}
	}
}
