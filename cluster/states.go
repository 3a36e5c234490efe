package cluster

// State is a node's state in the state machine that its handler-runner drives.
type State string

// The states of a node.
const (
	Joining        State = "joining"   // has no complete copy of the database yet
	Standby        State = "standby"   // runs as a standby, or waits to
	Promoting      State = "promoting" // elected, and becoming the active node
	Active         State = "active"    // holds the lease and accepts writes
	Paused         State = "paused"    // was active in a paused cluster; PostgreSQL is left alone
	Fenced         State = "fenced"    // must not accept writes; becomes a standby next
	ActiveMinority State = "minority"  // serves a minority partition; its writes are at risk
	Rejoining      State = "rejoining" // rewinds or clones its data directory
	Failed         State = "failed"    // needs an operator
	RunnerState    State = "runner"    // has units and files, but no database
	WitnessState   State = "witness"   // only votes in Consul
	Leaving        State = "leaving"   // removed from the cluster
)

// States returns all states.
func States() []State {
	return []State{Joining, Standby, Promoting, Active, Paused, Fenced, ActiveMinority, Rejoining, Failed, RunnerState, WitnessState, Leaving}
}

// Action is one step for handler-runner to take. Every action is idempotent. The next observation
// shows whether it worked.
type Action string

// The actions. Their texts appear in logs and in the documentation.
const (
	StartPostgres    Action = "start PostgreSQL as a standby"
	Recover          Action = "stop PostgreSQL and run crash recovery"
	Fence            Action = "stop PostgreSQL and verify that it stopped"
	Follow           Action = "follow the elected node"
	RunElection      Action = "run an election"
	Promote          Action = "take the lock and promote"
	Maintain         Action = "keep the sync set, the slots and the lease"
	Retake           Action = "take the lock again for the same epoch"
	Release          Action = "release the lock"
	ElectMinority    Action = "run a minority election"
	ServeMinority    Action = "promote in the minority partition"
	Claim            Action = "ask the cluster to keep this node's database"
	AllowReads       Action = "allow clients to read"
	DenyClients      Action = "deny clients"
	Rejoin           Action = "rewind or clone the data directory"
	StartAlwaysUnits Action = "start the units that run on every node"
	StartLeaderUnits Action = "start the leader units"
	StopLeaderUnits  Action = "stop the leader units"
	StopAllUnits     Action = "stop all units of the manager"
	LeaveConsul      Action = "leave Consul permanently"
)

// DesiredRole is the role that the cluster's state assigns to a node.
type DesiredRole uint8

// The desired roles, in ascending order of precedence.
const (
	WantNothing DesiredRole = iota // nothing is known, or no node is elected
	WantStandby                    // another node is elected
	WantActive                     // this node is elected, and has promised no later epoch
	WantStopped                    // the data directory belongs to another database
	WantRemoved                    // this node has been removed
)

// Observation is what a node knows when it decides. Any part of it may be unknown.
type Observation struct {
	Self    string
	State   State
	View    View
	Fresh   Tri   // View is current: Consul is reachable
	Promise Epoch // the node accepts no WAL from an earlier epoch
	Paused  bool  // the cluster is paused, as far as the node knows

	Lease      Tri   // the node holds the leader lock, and its lease has not expired
	LeaseEpoch Epoch // the latest epoch for which the node took the lock
	Promotion  Tri   // result of the current promotion; No if it failed
	Overdue    Tri   // the elected node has not taken the lock in time

	Running    Tri // PostgreSQL runs
	Primary    Tri // it accepts writes, or may do so until it is stopped
	Complete   Tri // the data directory is a complete copy
	Foreign    Tri // its system identifier is not the cluster's
	Diverged   Tri // its WAL is not in the active node's history
	LacksWAL   Tri // it needs WAL that the active node no longer has
	Rebuilding Tri // a rewind or a clone is under way
	Rebuilt    Tri // it was rewound or cloned, and needs WAL before it is consistent

	Reverted     bool // it is a primary below the floor of its own sync set, as after a snapshot
	OutsideUnit  bool // it was started outside its unit, as by pg_ctl
	NeedsRestart bool // see Database.RestartReason
	// A server that awaits WAL accepts no sessions until it gets more. If it wrote the last WAL
	// itself, no more will come, and it needs crash recovery instead.
	AwaitsWAL, NeedsRecovery bool
	JustFailed               bool // the node failed while active, and the failover may be under way

	Verdict           Verdict // from consul-watcher; unknown if stale
	MinorityElected   Tri     // the minority elected this node; No if it elected another
	MinorityUndecided Tri     // it served a minority, and its writes may still be kept
	JustObserved      bool    // PostgreSQL was a primary, or streamed, within the last few seconds
}

// DesiredRole returns the role that the node should have.
func (o Observation) DesiredRole() DesiredRole {
	_, removed := o.View.Removed[o.Self]
	elected := o.View.Elected
	switch {
	case removed:
		return WantRemoved
	case o.Foreign == Yes:
		return WantStopped
	case elected.Node == "" || o.View.Nodes[o.Self].Name == "":
		return WantNothing
	case elected.Node == o.Self && elected.Epoch >= o.Promise:
		return WantActive
	case elected.Node == o.Self:
		return WantNothing
	}
	return WantStandby
}

// LockFree reports whether the view is fresh and no node holds the leader lock.
func (o Observation) LockFree() bool { return o.Fresh == Yes && !o.View.Leader.Held }

// newlyElected reports whether the node is elected for an epoch whose lock it has not taken yet. It
// checks the leader key too, because a node that was reverted to a snapshot has forgotten its lock.
func (o Observation) newlyElected() bool {
	elected, last := o.View.Elected.Epoch, o.View.Leader
	used := !last.Held && last.Epoch == elected && last.Timeline > 0
	return o.DesiredRole() == WantActive && elected > o.LeaseEpoch && !used
}

// tookLock reports whether the node took the lock for the current epoch. It may have lost it since.
func (o Observation) tookLock() bool { return o.LeaseEpoch == o.View.Elected.Epoch }

// electionDue reports whether the lock is free, and the elected node has either lost it or not
// taken it in time. A node that hands over also gets that time: it loses the lock when it stops
// PostgreSQL, and elects its successor a moment later.
func (o Observation) electionDue() bool {
	elected := o.View.Elected.Epoch
	lostLock := elected == o.View.Leader.Epoch && !o.View.Leader.HandingOver
	return o.LockFree() && elected > 0 && !o.newlyElected() && (lostLock || o.Overdue == Yes)
}

// hasActivePeer reports whether another node holds the lock for the current epoch and has promoted.
// This node can then rewind or clone from it.
func (o Observation) hasActivePeer() bool {
	l := o.View.Leader
	return o.Fresh == Yes && l.HasPromoted() && l.Node != o.Self && l.Epoch == o.View.Elected.Epoch
}

// lostSource reports whether there is no active node to rebuild from. A failed read of Consul does
// not prove that, and a clone that is under way may have taken hours.
func (o Observation) lostSource() bool {
	return !o.hasActivePeer() && (o.Fresh == Yes || o.Rebuilding != Yes || o.Verdict.IsCutOff())
}

// inMinorityWith reports whether the node is known to be in a minority and should act on the given
// minority_mode. It is false in a paused cluster, and for a node that does not know the members.
func (o Observation) inMinorityWith(mode MinorityMode) bool {
	return o.Verdict == Minority && o.Fresh != Yes && !o.Paused && o.View.Nodes[o.Self].Name != "" &&
		MinorityMode(o.View.Options(o.Self).Get("minority_mode")) == mode
}

// mayStillBeCutOff reports whether a node that serves a minority may continue to do so.
func (o Observation) mayStillBeCutOff() bool {
	return o.inMinorityWith(MinorityActive) || o.Fresh != Yes && (o.Verdict == Undecided || o.Verdict == VerdictUnknown)
}

// lostMinorityPrimary reports whether a node in state ActiveMinority runs no primary, and is not
// about to promote. After a reboot it has that state from its disk, but has won no election.
// A node that serves tolerates a short silence of its primary.
func (o Observation) lostMinorityPrimary() bool {
	if o.Promotion == Yes {
		return o.Primary == No || o.Primary == Unknown && !o.JustObserved
	}
	return o.Primary != Yes && o.MinorityElected != Yes
}

// needsRebuild reports whether streaming cannot bring the data directory up to date, and an active
// node exists to rewind or clone from.
func (o Observation) needsRebuild() bool {
	return o.Primary != Yes && o.hasActivePeer() && o.MinorityUndecided != Yes && (o.Diverged == Yes || o.LacksWAL == Yes || o.Complete == No)
}

// HasClaim reports whether the node has a minority's writes that the active node lacks, and can ask
// it to keep them. That takes a running server, which must read its WAL.
func (o Observation) HasClaim() bool {
	return o.MinorityUndecided == Yes && o.Diverged == Yes && o.hasActivePeer() && o.runsAsStandby()
}

func (o Observation) kind() Kind      { return o.View.Nodes[o.Self].Kind }
func (o Observation) isRunner() bool  { return o.kind() == Runner }
func (o Observation) isWitness() bool { return o.kind() == Witness }

// leftToOperator reports whether PostgreSQL must be left alone even if something is wrong with it.
// That is so while the cluster is paused and no other node is known to be elected.
func (o Observation) leftToOperator() bool {
	return o.Paused && !o.Reverted && (o.DesiredRole() == WantActive || o.DesiredRole() == WantNothing && o.View.Info == nil)
}

// waitsForSuccessor reports whether a former active node leaves PostgreSQL stopped for now. The
// standbys can elect a successor and confirm its commits without this node. A server that starts
// would only attract clients that it has to refuse.
func (o Observation) waitsForSuccessor() bool {
	s := o.View.Sync
	return o.State == Fenced && o.JustFailed && o.Fresh == Yes && !o.hasActivePeer() && s.K > 0 && len(s.Members) > s.K
}

// mustReturnToUnit reports whether PostgreSQL must stop because it runs outside its unit. The dead
// man's switch cannot kill such a server. In a pause that switch is off.
func (o Observation) mustReturnToUnit() bool { return o.OutsideUnit && !o.Paused }

// cannotStayActive reports whether an active node has lost its lease or its primary, or must stop
// that primary.
func (o Observation) cannotStayActive() bool {
	mustStop := o.mustReturnToUnit() || o.NeedsRestart && !o.Paused
	return !holdsLease(o) || o.Primary == No || o.Running == No || mustStop
}

// isReadyActive reports whether the node holds the lease, runs a primary, and is marked ready in
// the leader key for the same epoch.
func (o Observation) isReadyActive() bool {
	l := o.View.Leader
	return holdsLease(o) && o.Primary == Yes && l.Ready && l.Node == o.Self && l.Epoch == o.LeaseEpoch
}

// runsAsStandby reports whether PostgreSQL runs as a standby on a complete copy.
func (o Observation) runsAsStandby() bool {
	return o.Running == Yes && o.Primary == No && o.Complete == Yes
}

// Transition is one row of the state table. If When holds for a node in state From, the node enters
// state To and then takes the actions Do in order. Operators see the Reason.
type Transition struct {
	From, To State
	When     func(Observation) bool
	Do       []Action
	Reason   string
}

// Transitions returns the state table. Log messages, the documentation and its diagram are all
// generated from it. Each pair of From and To occurs once. At most one row holds for any
// observation, so the order does not matter. Callers must not modify the result.
func Transitions() []Transition { return table }

var table = transitions()

func transitions() []Transition {
	wants := func(role DesiredRole) func(Observation) bool {
		return func(o Observation) bool { return o.DesiredRole() == role }
	}
	primary := ifMember(func(o Observation) bool { return o.Primary == Yes })
	rows := []Transition{
		{Joining, Standby, ifMember(Observation.runsAsStandby), nil,
			"the database is a complete copy and runs as a standby"},
		{Joining, Fenced, primary, []Action{Fence, StopLeaderUnits},
			"PostgreSQL accepts writes although this node is not active"},
		{Joining, Rejoining, ifMember(func(o Observation) bool {
			return o.kind().HasDatabase() && o.Complete == No && o.needsRebuild() && !o.Paused
		}), []Action{Rejoin},
			"the data directory is missing or incomplete"},
		{Joining, RunnerState, ifMember(Observation.isRunner), nil,
			"a runner, which has no database"},
		{Joining, WitnessState, ifMember(Observation.isWitness), nil,
			"a witness, which only votes"},
		{Standby, Promoting, func(o Observation) bool { return o.newlyElected() && o.runsAsStandby() && o.LockFree() }, []Action{Promote},
			"elected as the next active node"},
		{Standby, Rejoining, ifMember(func(o Observation) bool { return o.needsRebuild() && !o.Paused }), []Action{Rejoin},
			"streaming cannot catch up with the active node"},
		{Standby, Fenced, primary, []Action{Fence, StopLeaderUnits},
			"PostgreSQL accepts writes although this node is not active"},
		{Promoting, Active, func(o Observation) bool {
			return o.isReadyActive() && o.Promotion != No && !o.NeedsRestart
		}, []Action{StartLeaderUnits},
			"open to clients on the new timeline"},
		{Promoting, Standby, ifMember(func(o Observation) bool {
			return !o.tookLock() && o.Primary != Yes && (o.DesiredRole() != WantActive || o.Verdict.IsCutOff() && o.Fresh != Yes)
		}), nil,
			"never took the lock, and is no longer elected or is cut off"},
		{Promoting, Fenced, ifMember(func(o Observation) bool {
			return o.tookLock() && (!holdsLease(o) || o.Promotion == No || o.NeedsRestart) || !o.tookLock() && o.Primary == Yes
		}), []Action{Fence, StopLeaderUnits, Release},
			"the lock was lost, another node is elected, or the promotion has failed"},
		{Active, Fenced, ifMember(func(o Observation) bool {
			return o.cannotStayActive() && !o.leftToOperator()
		}), []Action{Fence, StopLeaderUnits, Release},
			"the lease has ended, another node is elected, or PostgreSQL is no longer a primary"},
		{Active, Paused, ifMember(func(o Observation) bool { return o.cannotStayActive() && o.leftToOperator() }), nil,
			"the lease has ended or PostgreSQL is no longer a primary, but the cluster is paused"},
		{Paused, Active, ifMember(Observation.isReadyActive), nil,
			"the lock is held again"},
		{Paused, Standby, ifMember(func(o Observation) bool { return o.runsAsStandby() && !o.needsRebuild() }), nil,
			"PostgreSQL was started again, as a standby"},
		{Paused, Fenced, ifMember(func(o Observation) bool {
			return !o.leftToOperator() && !o.isReadyActive() && (!o.runsAsStandby() || o.needsRebuild())
		}), []Action{Fence, StopLeaderUnits, Release},
			"the cluster is no longer paused, or another node is elected"},
		{Fenced, Standby, ifMember(func(o Observation) bool { return o.runsAsStandby() && !o.needsRebuild() }), nil,
			"stopped, and running as a standby again"},
		{Fenced, Rejoining, ifMember(func(o Observation) bool { return o.needsRebuild() && !o.Paused }), []Action{Rejoin},
			"has diverged from the active node, lacks WAL, or has an incomplete copy"},
		{Rejoining, Standby, ifMember(func(o Observation) bool {
			return o.runsAsStandby() && o.hasActivePeer() && !o.needsRebuild() && o.Rebuilding != Yes
		}), nil,
			"rewound or cloned, and running as a standby"},
		{Rejoining, Fenced, ifMember(func(o Observation) bool {
			return o.Primary == Yes || o.Complete == Yes && o.lostSource()
		}), []Action{Fence, StopLeaderUnits},
			"PostgreSQL accepts writes although this node is not active, or the active node is gone and this copy may be needed"},
		{Standby, ActiveMinority, ifMember(func(o Observation) bool {
			return o.inMinorityWith(MinorityActive) && o.MinorityElected == Yes && o.runsAsStandby()
		}), []Action{ServeMinority},
			"elected to serve a minority partition"},
		{ActiveMinority, Fenced, ifMember(func(o Observation) bool {
			return !o.mayStillBeCutOff() || o.MinorityElected == No || o.Promotion == No ||
				o.lostMinorityPrimary() || o.Running == No || o.NeedsRestart
		}), []Action{Fence, StopLeaderUnits},
			"the partition has healed, this node is isolated, another node serves the minority, or PostgreSQL is not a primary"},
		{Failed, Fenced, ifMember(func(o Observation) bool { return o.Primary != Yes }), nil,
			"the other database is no longer in the data directory"},
	}
	for _, s := range States() {
		if s != Leaving {
			// The next round leaves Consul. In this one the dead man's switch is armed, and
			// consul-watcher would not stop until it fires.
			rows = append(rows, Transition{s, Leaving, wants(WantRemoved), []Action{Fence, StopAllUnits, Release},
				"removed from the cluster"})
		}
		if s != Leaving && s != Failed && s != RunnerState && s != WitnessState {
			rows = append(rows, Transition{s, Failed, wants(WantStopped), []Action{Fence, StopLeaderUnits, Release},
				"the database belongs to another cluster"})
		}
	}
	readmitted := func(o Observation) bool {
		return o.DesiredRole() != WantRemoved && o.Primary != Yes && o.View.Nodes[o.Self].Name != ""
	}
	return append(rows,
		Transition{Leaving, Fenced, func(o Observation) bool { return readmitted(o) && o.kind().HasDatabase() }, nil,
			"a member again"},
		Transition{Leaving, WitnessState, func(o Observation) bool { return readmitted(o) && o.isWitness() }, nil,
			"a member again"},
		Transition{Leaving, RunnerState, func(o Observation) bool { return readmitted(o) && o.isRunner() }, nil,
			"a member again"})
}

// ifMember restricts a condition to nodes that are not removed and have no foreign database.
func ifMember(when func(Observation) bool) func(Observation) bool {
	return func(o Observation) bool { return o.DesiredRole() < WantStopped && when(o) }
}

// holdsLease reports whether the node is elected and holds the lease for that same epoch. The lease
// of a reverted primary does not count.
func holdsLease(o Observation) bool {
	return o.DesiredRole() == WantActive && o.Lease == Yes && o.LeaseEpoch == o.View.Elected.Epoch && !o.Reverted
}
