package cluster

import (
	"fmt"
	"slices"
	"testing"
)

// observations calls yield with combinations of everything that one of three managers can observe.
// The space is small enough to enumerate.
func observations(yield func(Observation)) {
	tris := []Tri{Unknown, No, Yes}
	for _, state := range States() {
		if state == RunnerState || state == WitnessState {
			continue // a manager is never in this state
		}
		for _, elected := range []Assignment{{}, {Node: "a", Epoch: 5}, {Node: "b", Epoch: 5}} {
			for _, leader := range leaders() {
				for _, promise := range []Epoch{0, 5, 6} {
					for _, tried := range []Epoch{0, 5} {
						for _, db := range databases(tris) {
							o := db
							o.Self, o.State, o.Promise, o.LeaseEpoch = "a", state, promise, tried
							o.View = trio()
							o.View.Elected, o.View.Leader = elected, leader
							if elected.Node == "" {
								o.View.Info = nil // nothing has been read
							}
							for _, lease := range tris {
								for _, fresh := range []Tri{No, Yes} {
									o.Lease, o.Fresh = lease, fresh
									for _, attempt := range []Tri{Unknown, No} {
										o.Promotion = attempt
										o.Paused = false
										yield(o)
										if promise == 5 {
											o.Paused = true
											yield(o)
										}
									}
									if lease == No && promise == 0 {
										partitions(o, yield)
									}
								}
							}
						}
					}
				}
			}
		}
	}
}

// partitions adds the observations of a node that has no lease and may be cut off.
func partitions(o Observation, yield func(Observation)) {
	for _, minority := range []Observation{
		{Verdict: Minority}, {Verdict: Minority, MinorityElected: Yes}, {Verdict: Minority, MinorityElected: No}, {Verdict: Undecided, MinorityElected: Yes},
		{Verdict: Isolated, MinorityElected: Yes}, {Verdict: Minority, MinorityElected: Yes, MinorityUndecided: Yes}, {Verdict: Majority, MinorityUndecided: Yes},
	} {
		for _, attempt := range []Tri{Unknown, Yes} {
			o.Verdict, o.MinorityElected, o.MinorityUndecided, o.Promotion = minority.Verdict, minority.MinorityElected, minority.MinorityUndecided, attempt
			yield(o)
		}
	}
}

// runners calls yield with every observation of a runner or a witness beside three managers.
func runners(yield func(Observation)) {
	withoutDatabase(Runner, yield)
	withoutDatabase(Witness, yield)
}

func withoutDatabase(kind Kind, yield func(Observation)) {
	for _, state := range []State{Joining, State(kind), Leaving} {
		for _, elected := range []Assignment{{}, {Node: "b", Epoch: 5}, {Node: "r", Epoch: 5}} {
			for _, leader := range leaders() {
				for _, fresh := range []Tri{No, Yes} {
					for _, member := range []string{"yes", "removed", "not read"} {
						for _, overdue := range []Tri{Unknown, No, Yes} {
							o := Observation{Self: "r", State: state, Fresh: fresh, Overdue: overdue, Running: No, Primary: No, View: trio()}
							o.View.Elected, o.View.Leader = elected, leader
							switch member {
							case "yes":
								o.View.Nodes["r"] = Node{Name: "r", Kind: kind}
							case "removed":
								o.View.Removed["r"] = Tombstone{Node: "r"}
							}
							yield(o)
						}
					}
				}
			}
		}
	}
}

func leaders() []Leader {
	return []Leader{
		{},
		{Node: "b", Epoch: 4},
		{Node: "a", Epoch: 5, Held: true, Ready: true},
		{Node: "b", Epoch: 5, Held: true},
		{Node: "b", Epoch: 5, Held: true, Ready: true},
		{Node: "b", Epoch: 5, Ready: true},
	}
}

// databases returns the possible states of PostgreSQL and its data directory.
func databases(tris []Tri) (all []Observation) {
	for _, running := range tris {
		for _, primary := range tris {
			for _, complete := range tris {
				for _, broken := range []Observation{{}, {Foreign: Yes}, {Diverged: Yes}, {LacksWAL: Yes, Overdue: Yes}} {
					broken.Running, broken.Primary, broken.Complete = running, primary, complete
					all = append(all, broken)
				}
			}
		}
	}
	return all
}

func trio() View {
	nodes := map[string]Node{}
	for _, n := range []string{"a", "b", "c"} {
		nodes[n] = Node{Name: n, Kind: Manager}
	}
	return View{Info: &Info{ID: "x", SystemID: "1"}, Nodes: nodes, Removed: map[string]Tombstone{}}
}

func TestAtMostOneTransitionHolds(t *testing.T) {
	table := Transitions()
	seen := map[string]bool{}
	for _, row := range table {
		pair := fmt.Sprint(row.From, row.To)
		if seen[pair] {
			t.Errorf("%s occurs twice in the table", pair)
		}
		seen[pair] = true
	}
	walked := 0
	once := func(o Observation) {
		walked++
		var holds []State
		for _, row := range table {
			if row.From == o.State && row.When(o) {
				holds = append(holds, row.To)
			}
		}
		if len(holds) > 1 {
			t.Fatalf("from %s both %v hold, desired role %d, primary %s, running %s", o.State, holds, o.DesiredRole(), o.Primary, o.Running)
		}
	}
	observations(func(o Observation) {
		if once(o); o.State == Promoting || o.State == Active {
			o.NeedsRestart = true
			once(o)
		}
	})
	runners(once)
	t.Logf("%d observations", walked)
}

func TestDecisionsAreSafe(t *testing.T) {
	observations(func(o Observation) {
		d := Decide(o)
		does := func(a Action) bool { return slices.Contains(d.Do, a) }
		elected := o.View.Elected
		for rule, broken := range map[string]bool{
			"only the elected node is promoted, once per epoch, on a fresh view with a free lock": does(Promote) &&
				(elected.Node != o.Self || o.LeaseEpoch >= elected.Epoch || o.Fresh != Yes || o.View.Leader.Held),
			"a promise is kept":                        (does(Promote) || does(Follow)) && elected.Epoch < o.Promise,
			"only a complete copy is promoted":         does(Promote) && (o.Complete != Yes || o.Foreign == Yes),
			"no active node without a lease":           d.To == Active && o.Lease != Yes,
			"a primary that must not write is stopped": o.Primary == Yes && d.To != Active && d.To != Promoting && d.To != ActiveMinority && !does(Fence) && (d.To != Paused || !o.leftToOperator()),
			"while paused PostgreSQL is left alone unless another node is elected": o.leftToOperator() && (o.State == Active || o.State == Paused) &&
				(does(Fence) || does(StartPostgres) || does(Rejoin)),
			"while paused only the elected node runs an election":   o.Paused && does(RunElection) && elected.Node != o.Self,
			"the lock is retaken for an epoch in which it was held": does(Retake) && (o.LeaseEpoch != elected.Epoch || elected.Node != o.Self || o.Primary != Yes || !o.LockFree()),
			"leader units run only with a lease":                    does(StartLeaderUnits) && o.Lease != Yes && d.To != ActiveMinority,
			"nothing is rewound without an active node":             d.To == Rejoining && o.State != Rejoining && !o.hasActivePeer(),
			"no election while the lock is held or unread":          does(RunElection) && !o.LockFree(),
			"a running primary is never rewound":                    does(Rejoin) && o.Primary == Yes && o.State != Rejoining,
			"leaving active fences before anything else":            o.State == Active && d.To == Fenced && d.Do[0] != Fence,
			"a foreign database is left alone":                      o.Foreign == Yes && (does(Rejoin) || does(StartPostgres) || does(Promote)),
			"only its elected node serves a minority":               d.To == ActiveMinority && o.State != ActiveMinority && (o.MinorityElected != Yes || o.Verdict != Minority),
			"no promotion in a minority without an election":        does(ServeMinority) && o.Primary != Yes && o.MinorityElected != Yes,
			"a minority is served only while it is cut off":         d.To == ActiveMinority && (o.Fresh == Yes || o.Verdict == Majority || o.Verdict == Isolated || o.MinorityElected == No),
			"an undecided minority is not rewound":                  d.To == Rejoining && o.State != Rejoining && o.MinorityUndecided == Yes,
			"an undecided minority follows no node":                 does(Follow) && o.MinorityUndecided == Yes,
			"a minority does not follow the last known active node": does(Follow) && o.Verdict == Minority && o.Fresh != Yes,
		} {
			if broken {
				t.Fatalf("%s: %v for %+v", rule, d, o)
			}
		}
	})
}

// A runner or a witness ends in the state of its kind or leaving, and never touches a database or
// the lock, even if it is elected.
func TestRunnerOnlyRunsUnits(t *testing.T) {
	runners(func(o Observation) {
		first := Decide(o)
		n, member := o.View.Nodes["r"]
		want := o.State
		switch _, removed := o.View.Removed["r"]; {
		case removed:
			want = Leaving
		case member:
			want = State(n.Kind)
		}
		if first.To != want {
			t.Fatalf("goes to %s, not %s: %+v", first.To, want, o)
		}
		o.State = first.To
		then := Decide(o)
		if then.To != want {
			t.Fatalf("does not stay %s: %v for %+v", want, then, o)
		}
		allowed := []Action{StartAlwaysUnits, StopLeaderUnits}
		if want == Leaving {
			allowed = []Action{StopAllUnits, StopLeaderUnits, Fence, Release, LeaveConsul} // two of them are no-ops
		}
		for _, a := range slices.Concat(first.Do, then.Do) {
			if !slices.Contains(allowed, a) {
				t.Fatalf("%q is not allowed on a runner: %+v", a, o)
			}
		}
		if want == RunnerState && !slices.Contains(then.Do, StartAlwaysUnits) {
			t.Fatalf("its units are not kept running: %v for %+v", then, o)
		}
	})
}

// A healthy node reaches its desired state from any state, in a bounded number of decisions. See
// pg_auto_failover's issues 1025 and 1168.
func TestEveryGoalIsReached(t *testing.T) {
	for _, from := range States() {
		if from == RunnerState || from == WitnessState {
			continue // see TestRunnerOnlyRunsUnits
		}
		for _, goal := range []State{Active, ActiveMinority, Standby, Leaving} {
			t.Run(fmt.Sprintf("%s to %s", from, goal), func(t *testing.T) {
				o := Observation{Self: "a", State: from, View: trio(), Fresh: Yes, Running: Yes, Primary: TriOf(from == Active), Complete: Yes}
				o.View.Elected = Assignment{Node: "b", Epoch: 7}
				o.View.Leader = Leader{Node: "b", Epoch: 7, Held: true, Ready: true}
				switch goal {
				case Active:
					o.View.Elected, o.View.Leader = Assignment{Node: "a", Epoch: 7}, Leader{Node: "b", Epoch: 6}
				case ActiveMinority:
					o.View.Leader, o.Fresh, o.Verdict = Leader{}, No, Minority
				case Leaving:
					o.View.Removed["a"] = Tombstone{Node: "a"}
				}
				expectGoal(t, o, goal)
			})
		}
	}
}

func TestServerOutsideItsUnitIsStoppedUnlessPaused(t *testing.T) {
	for _, state := range States() {
		for _, elected := range []string{"a", "b"} {
			for _, leader := range leaders() {
				for _, o := range databases([]Tri{Unknown, No, Yes}) {
					o.Self, o.State, o.View, o.Fresh, o.Lease, o.LeaseEpoch = "a", state, trio(), Yes, Yes, 5
					o.View.Elected, o.View.Leader = Assignment{Node: elected, Epoch: 5}, leader
					o.Paused = true
					want := Decide(o)
					o.OutsideUnit = true
					if d := Decide(o); d.To != want.To || !slices.Equal(d.Do, want.Do) {
						t.Fatalf("in a pause: got %v, want %v for %+v", d, want, o)
					}
					o.Paused = false
					if d := Decide(o); !slices.Contains(d.Do, Fence) || d.To == Active {
						t.Fatalf("got %v for %+v", d, o)
					}
				}
			}
		}
	}
}

// With one manager left, no other node would hold another election.
func TestElectedNodeStartsStoppedPostgres(t *testing.T) {
	o := Observation{Self: "a", State: Promoting, View: trio(), Fresh: Yes, Running: No, Primary: No, Complete: Yes}
	o.View.Elected, o.View.Leader = Assignment{Node: "a", Epoch: 7}, Leader{Node: "b", Epoch: 6}
	expectGoal(t, o, Active)
}

func expectGoal(t *testing.T, o Observation, goal State) {
	t.Helper()
	for range 12 {
		d := Decide(o)
		o.State = d.To
		for _, a := range d.Do {
			apply(&o, a)
		}
	}
	if o.State != goal {
		t.Errorf("ended in %s: %+v", o.State, o)
	}
}

// apply simulates a host on which every action succeeds.
func apply(o *Observation, a Action) {
	switch a {
	case Fence:
		o.Running, o.Primary = No, No
	case StartPostgres:
		o.Running, o.Primary = Yes, No
	case Promote:
		o.LeaseEpoch, o.Lease, o.Primary = o.View.Elected.Epoch, Yes, Yes
		o.View.Leader = Leader{Node: o.Self, Epoch: o.LeaseEpoch, Held: true, Ready: true}
	case Rejoin:
		o.Running, o.Complete, o.Diverged, o.LacksWAL = Yes, Yes, No, No
	case Release:
		o.Lease = No
	case ElectMinority:
		o.MinorityElected = Yes
	case ServeMinority:
		o.Primary, o.Promotion = Yes, Yes
	}
}
