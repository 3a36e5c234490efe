// Package jobs holds the decisions about jobs: when an attempt starts, where, and when a job has
// ended. See docs/decisions/0020-jobs.md.
package jobs

import (
	"maps"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// State is what people and applications see of a job.
type State string

// The states. The last three are final.
const (
	Waiting   State = "waiting"
	Running   State = "running"
	Succeeded State = "succeeded"
	Failed    State = "failed"
	Canceled  State = "canceled"
)

// HasEnded reports whether the state is final.
func (s State) HasEnded() bool { return s == Succeeded || s == Failed || s == Canceled }

// Job is one request to run a declared command.
type Job struct {
	ID         int64             `json:"id"`
	Name       string            `json:"name"`
	Parameters map[string]string `json:"parameters"`
	State      State             `json:"state"`
	Created    time.Time         `json:"created"`
	Ended      time.Time         `json:"ended,omitzero"`
	Attempts   []Attempt         `json:"attempts"` // oldest first
}

// Attempt is one process of a job.
type Attempt struct {
	Token   Token     `json:"fencing_token"`
	Node    string    `json:"node"`
	Started time.Time `json:"started"`
	Ended   time.Time `json:"ended,omitzero"`
	Result
}

// Token is the fencing token of an attempt, and its ID. A later attempt has a greater one.
type Token int64

// Result says how an attempt has ended. It is empty while the attempt may still run.
type Result struct {
	Outcome Outcome `json:"outcome,omitempty"`
	Detail  string  `json:"detail,omitempty"`
}

// Outcome is the kind of a Result.
type Outcome string

// The outcomes.
const (
	Success     Outcome = "success"
	Failure     Outcome = "failure"     // an exit status other than 0, or the timeout
	Refused     Outcome = "refused"     // the declaration does not allow it
	Interrupted Outcome = "interrupted" // its node has failed, or is no longer active
	Stopped     Outcome = "canceled"
	NotStarted  Outcome = "not started" // the node has certainly not started it; this is not recorded
)

// Unknown is the result of an attempt that its executor does not know.
var Unknown = Result{Interrupted, "its node has restarted, or has never got it"}

// Undone is the result of an attempt that was running at the time to which a restore went back.
var Undone = Result{Interrupted, "a restore has gone back to a time at which it ran"}

// Policy is the part of a declaration that Decide needs.
type Policy struct {
	Retries    int
	RetryDelay time.Duration // doubles with each retry
	Resumable  bool
}

const (
	maxRetryDelay = time.Hour
	// maxInterruptions ends a job that itself brings its nodes down.
	maxInterruptions = 100
)

// Step is what happens next to a job.
type Step struct {
	State State     // Running: follow the last attempt. Waiting: start one. Otherwise the job has ended.
	After time.Time // when Waiting
}

// Decide returns a job's next step. So it decides whether a job runs again: after a failure if it
// has retries left, and after a failover that interrupted it if it is resumable. It needs only the
// attempts, so it does not matter how often, or on which node, the queue delivers the job.
func Decide(p Policy, attempts []Attempt, canceled bool) Step {
	var last Attempt
	count := map[Outcome]int{}
	for _, last = range attempts {
		count[last.Outcome]++
	}
	switch {
	case len(attempts) > 0 && last.Outcome == "":
		return Step{State: Running}
	case last.Outcome == Success:
		return Step{State: Succeeded}
	case canceled || last.Outcome == Stopped:
		return Step{State: Canceled}
	case len(attempts) == 0, last.Outcome == Interrupted && p.Resumable && count[Interrupted] < maxInterruptions:
		return Step{State: Waiting}
	case last.Outcome == Failure && count[Failure] <= p.Retries:
		delay := min(p.RetryDelay, maxRetryDelay) << min(count[Failure]-1, 16)
		return Step{State: Waiting, After: last.Ended.Add(max(p.RetryDelay, min(delay, maxRetryDelay)))}
	}
	return Step{State: Failed}
}

// Classify returns the outcome to record for an attempt. If its node has lost its database, a
// failure counts as an interruption of a resumable job.
func Classify(reported Outcome, resumable, lostDatabase bool) Outcome {
	if reported == Failure && resumable && lostDatabase {
		return Interrupted
	}
	return reported
}

// AfterRestore returns what to record of a reply about an attempt from before a restore: only that
// it has ended. Its node may know of progress, output and a success that the restore has undone.
func AfterRestore(r Reply) Reply {
	if r.Result.Outcome == "" {
		return Reply{}
	}
	return Reply{Result: Undone}
}

// MustWait reports whether new attempts must wait. The active node's lease ends at leaseEnd, and
// the leases of all earlier active nodes have ended by formerLeaseEnd.
func MustWait(v cluster.View, now, leaseEnd, formerLeaseEnd time.Time) bool {
	// The former active node may have begun attempts that this database lacks.
	mayLackCommits := v.SyncMode() == cluster.Async || v.Elected.Minority != nil
	unknownAttempts := mayLackCommits && now.Before(formerLeaseEnd.Add(Grace(cluster.Runner)))
	// A hand-over would interrupt the attempt. In a pause, its mark can outlast the lock.
	handingOver := v.Leader.Held && v.Leader.HandingOver
	return !now.Before(leaseEnd) || unknownAttempts || handingOver || IsInMaintenance(v)
}

// IsInMaintenance reports whether maintenance or a restore lets no job start.
func IsInMaintenance(v cluster.View) bool {
	m := v.Maintenance()
	return m != nil && len(m.Units) == 0
}

// Where says which nodes may run a job.
type Where string

// The places.
const (
	OnActive Where = "active"
	OnRunner Where = "runner"
	OnAny    Where = "any" // a runner if one offers it, otherwise the active node
)

// Place returns the node for a new attempt, or "" if the job must wait. runners holds those that
// answer and offer the job, with the number of their attempts.
func Place(w Where, active string, runners map[string]int) string {
	switch {
	case w != OnActive && len(runners) > 0:
		return slices.MinFunc(slices.Sorted(maps.Keys(runners)), func(a, b string) int { return runners[a] - runners[b] })
	case w == OnRunner:
		return ""
	}
	return active
}

// Grace returns how long an attempt on a node may outlast the active node's lease. On a runner it
// bridges a failover. On the active node it only covers the time that a renewal takes to arrive.
func Grace(k cluster.Kind) time.Duration {
	if k == cluster.Manager {
		return 500 * time.Millisecond
	}
	return 8 * time.Second
}

// MissedAfter is how late a scheduled run must be to count as missed. A failover is shorter.
const MissedAfter = time.Minute

// Due reports whether a time of the schedule has passed since the last look, and whether the job
// runs for it. Several times give one run.
func Due(s cluster.Schedule, last, now time.Time, skipMissed bool) (passed, run bool) {
	if s.Next(last).After(now) {
		return last.Sub(now) > time.Hour, false // a clock that was far ahead must not end the schedule
	}
	recent := now.Add(-MissedAfter)
	return true, !skipMissed || s.Next(last).After(recent) || !s.Next(recent).After(now)
}
