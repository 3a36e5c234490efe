package cluster

import (
	"fmt"
	"slices"
	"strings"
)

// Decision is what a node does next. To is its current state if no transition applies.
type Decision struct {
	To     State
	Do     []Action
	Reason string
	Detail string // which of a transition's possible causes was observed; may be empty
}

// Decide returns the transition that applies to an observation. If none does, the node stays in its
// state and repeats that state's actions. A server outside its unit is stopped before all else.
func Decide(o Observation) Decision {
	d := decideByTable(o)
	if o.mustReturnToUnit() && !slices.Contains(d.Do, Fence) {
		return Decision{To: o.State, Do: []Action{Fence}, Reason: outsideUnit}
	}
	return d
}

const outsideUnit = "PostgreSQL runs outside its unit"

func decideByTable(o Observation) Decision {
	for _, t := range table {
		if t.From == o.State && t.When(o) {
			return Decision{t.To, t.Do, t.Reason, o.detail()}
		}
	}
	do, reason := steadyState(o)
	return Decision{To: o.State, Do: do, Reason: reason}
}

// detail lists what is wrong with a node that is active, promoting or paused.
func (o Observation) detail() string {
	if o.State != Active && o.State != Promoting && o.State != Paused {
		return ""
	}
	var causes []string
	if elected := o.View.Elected; elected.Node != "" && elected.Node != o.Self {
		causes = append(causes, fmt.Sprintf("%s is elected for epoch %d", elected.Node, elected.Epoch))
	}
	if o.LeaseEpoch > 0 && o.Lease == No {
		causes = append(causes, "the lease has ended")
	}
	switch {
	case o.Running == No:
		causes = append(causes, "PostgreSQL is not running")
	case o.Primary == No && o.State != Promoting && o.Running == Unknown:
		causes = append(causes, "PostgreSQL is starting")
	case o.Primary == No && o.State != Promoting:
		causes = append(causes, "PostgreSQL is a standby")
	}
	if o.Reverted {
		causes = append(causes, "PostgreSQL has lost WAL that it wrote; was this host reverted to a snapshot?")
	}
	if o.OutsideUnit {
		causes = append(causes, outsideUnit)
	}
	if o.NeedsRestart {
		causes = append(causes, "PostgreSQL must restart, for an upgrade, a missing socket or a limit that is too low")
	}
	if o.Promotion == No {
		causes = append(causes, "the promotion has failed")
	}
	return strings.Join(causes, "; ")
}

// steadyState returns the actions that a node repeats while it stays in its state, and the reason.
// An action has no effect if its work is already done.
func steadyState(o Observation) ([]Action, string) {
	switch {
	case o.State == Active:
		return []Action{StartAlwaysUnits, StartLeaderUnits, Maintain}, "active"
	// The database comes first, because a unit may be slow to start.
	case o.State == ActiveMinority && o.Promotion != Yes:
		return []Action{ServeMinority, StartAlwaysUnits}, "about to serve a minority partition"
	case o.State == ActiveMinority:
		return []Action{StartAlwaysUnits, StartLeaderUnits, ElectMinority}, "active in the minority: writes are at risk"
	case o.State == Promoting && o.newlyElected() && o.LockFree() && o.runsAsStandby():
		return []Action{Promote, StartAlwaysUnits}, "about to take the lock"
	case o.State == Promoting && o.newlyElected() && o.Running == No && o.Complete == Yes && !o.Paused:
		return []Action{StartPostgres}, "elected, but PostgreSQL has stopped"
	case o.State == Promoting:
		return nil, "promotion under way"
	case o.State == Paused && o.Primary == Yes && o.LockFree() && o.tookLock() && o.DesiredRole() == WantActive:
		return []Action{Retake}, "paused, and PostgreSQL accepts writes"
	case o.State == Paused:
		return nil, "paused; PostgreSQL is left to the operator"
	case o.Primary == Yes:
		return []Action{Fence, StopLeaderUnits}, "PostgreSQL still accepts writes"
	case o.State == Leaving:
		return []Action{StopLeaderUnits, LeaveConsul}, "removed from the cluster"
	case o.State == Failed && o.Running != No: // a boot has started it
		return []Action{Fence, StopLeaderUnits}, "the database belongs to another cluster"
	case o.State == Failed:
		return []Action{StopLeaderUnits}, "waiting for the operator"
	case o.State == RunnerState:
		return []Action{StopLeaderUnits, StartAlwaysUnits}, "a runner"
	case o.State == WitnessState:
		return nil, "a witness"
	case o.State == Rejoining && o.hasActivePeer():
		return []Action{StopLeaderUnits, Rejoin}, "the data directory is being rewound or cloned"
	case o.State == Rejoining:
		return []Action{StopLeaderUnits}, "waiting for an active node to rewind or clone from"
	case o.NeedsRestart && !o.Paused:
		return []Action{Fence, StartPostgres}, "restarting PostgreSQL, for an upgrade, a missing socket, failing logins or a limit that is too low"
	}
	do := []Action{StopLeaderUnits, StartAlwaysUnits}
	mayStart := o.Complete == Yes && (!o.Paused || o.State != Standby)
	if o.NeedsRecovery && mayStart {
		return append(do, Recover), "PostgreSQL needs crash recovery before it can run as a standby"
	}
	if o.Running == No && mayStart && !o.waitsForSuccessor() {
		do = append(do, StartPostgres)
	}
	switch {
	case o.HasClaim() && !o.Paused: // in a pause, the side that loses would not be rewound
		do = append(do, Claim)
	case o.MinorityUndecided == Yes: // follows no node until it is decided which database is kept
	case o.Verdict == Minority && o.Fresh != Yes: // the last known active node is unreachable
	case o.DesiredRole() == WantStandby && o.View.Elected.Epoch >= o.Promise:
		do = append(do, Follow)
	}
	switch {
	case o.inMinorityWith(MinorityOff):
		return append(do, DenyClients), "cut off, and minority_mode is off"
	case o.inMinorityWith(MinorityReadOnly):
		return append(do, AllowReads), "cut off, and minority_mode is read-only"
	case o.inMinorityWith(MinorityActive) && o.State == Standby && o.runsAsStandby():
		return append(do, ElectMinority), "cut off from the majority"
	}
	mayElect := !o.Paused || o.View.Elected.Node == o.Self
	if o.State == Standby && o.electionDue() && o.runsAsStandby() && mayElect {
		return append(do, RunElection), "nobody holds the lock"
	}
	return do, "nothing to change"
}
