package chaos

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// Kind is a kind of fault.
type Kind string

// The kinds of faults. Those with "all" in their name affect every node. The others affect a
// minority of the nodes.
const (
	KillPostgres    Kind = "kill-postgres"     // all its processes
	KillPostmaster  Kind = "kill-postmaster"   // only the postmaster
	KillDaemon      Kind = "kill-daemon"       // one of ours
	KillConsul      Kind = "kill-consul"       // on any node
	KillRaftLeader  Kind = "kill-raft-leader"  // Consul's leader
	KillAllConsul   Kind = "kill-all-consul"   // all at once; they restart
	FreezeAllConsul Kind = "freeze-all-consul" // all at once
	KillNode        Kind = "kill-node"         // a power cut
	KillAllNodes    Kind = "kill-all-nodes"    // all at once
	FreezePostgres  Kind = "freeze-postgres"
	FreezeDaemon    Kind = "freeze-daemon"
	FreezeNode      Kind = "freeze-node"
	Isolate         Kind = "isolate"          // a node from all others
	IsolateOneWay   Kind = "isolate-one-way"  // only incoming or only outgoing packets
	CutLink         Kind = "cut-link"         // between two nodes; a third reaches both
	CutLinkOneWay   Kind = "cut-link-one-way" // from one node to another
	Split           Kind = "split"            // both partitions accept writes
	DiskFull        Kind = "disk-full"        // the disk of a node's database
	ShiftClock      Kind = "shift-clock"      // PostgreSQL's clock, by up to two hours
	SetActive       Kind = "set-active"
	DuringPromotion Kind = "during-promotion" // hits the elected node
	DuringRewind    Kind = "during-rewind"    // hits a rewinding node, or its source
	DuringClone     Kind = "during-clone"     // hits a cloning node, or its source
)

// Role selects a fault's target node at the time of injection.
type Role string

// The roles.
const (
	OnActive  Role = "the active node"
	OnStandby Role = "a standby"
)

// FollowUp is the fault that a During kind injects once its trigger occurs.
type FollowUp string

// The follow-up faults.
const (
	ThenKillPostgres FollowUp = "kill its postgres"
	ThenKillHandler  FollowUp = "kill its handler-runner"
	ThenKillNode     FollowUp = "kill the node"
	ThenFreeze       FollowUp = "freeze the node"
	ThenIsolate      FollowUp = "isolate the node"
	ThenKillSource   FollowUp = "kill the postgres that it copies from"
)

// Step is one fault of a schedule, with all random choices made.
type Step struct {
	Kind     Kind
	Role     Role
	Pick     int           // selects one of several nodes
	Daemon   string        // of KillDaemon and FreezeDaemon
	Out      bool          // one-way cuts: drop outgoing packets; Split: cut off a second node too
	Shift    time.Duration // of the clock
	FollowUp FollowUp      // of the During kinds
	Delay    time.Duration // from the trigger to the follow-up
	Hold     time.Duration // how long it lasts
	Gap      time.Duration // pause before the next step
}

// detail describes a step's parameters.
func (s Step) detail() string {
	words := []string{}
	if s.Daemon != "" {
		words = append(words, s.Daemon)
	}
	if s.Shift != 0 {
		words = append(words, fmt.Sprintf("by %s", s.Shift))
	}
	if s.FollowUp != "" {
		words = append(words, fmt.Sprintf("%s after %d ms", s.FollowUp, s.Delay.Milliseconds()))
	}
	if s.Hold > 0 {
		words = append(words, fmt.Sprintf("for %.1f s", s.Hold.Seconds()))
	}
	return strings.Join(words, ", ")
}

// faultSpec describes how steps of one kind are generated.
type faultSpec struct {
	kind      Kind
	weight    int
	longest   time.Duration // upper bound for Hold; 0: no Hold
	needs     capabilities
	role      Role // empty: any
	followUps []FollowUp
}

// capabilities are what a fault needs, or a machine offers, beyond an ordinary user's rights.
type capabilities struct {
	root  bool // for partitions and disks
	clock bool // libfaketime
}

var (
	daemons = []string{"handler-runner", "check-runner", "consul-watcher", "file-sync", "postgres-helper", "job-runner"}

	onNode = []FollowUp{ThenKillPostgres, ThenKillHandler, ThenKillNode, ThenFreeze, ThenIsolate}
	onCopy = []FollowUp{ThenKillHandler, ThenKillNode, ThenFreeze, ThenIsolate, ThenKillSource}

	kinds = []faultSpec{
		{kind: KillPostgres, weight: 3},
		{kind: KillPostmaster, weight: 2},
		{kind: KillDaemon, weight: 3},
		{kind: KillConsul, weight: 1},
		{kind: KillRaftLeader, weight: 2},
		{kind: KillAllConsul, weight: 1},
		{kind: FreezeAllConsul, weight: 1, longest: 12 * time.Second},
		{kind: KillNode, weight: 3, longest: 12 * time.Second},
		{kind: KillAllNodes, weight: 1, longest: 3 * time.Second},
		{kind: FreezePostgres, weight: 2, longest: 8 * time.Second},
		{kind: FreezeDaemon, weight: 2, longest: 8 * time.Second},
		{kind: FreezeNode, weight: 3, longest: 10 * time.Second},
		{kind: Isolate, weight: 3, longest: 10 * time.Second, needs: capabilities{root: true}},
		{kind: IsolateOneWay, weight: 2, longest: 10 * time.Second, needs: capabilities{root: true}},
		{kind: CutLink, weight: 2, longest: 10 * time.Second, needs: capabilities{root: true}},
		{kind: CutLinkOneWay, weight: 2, longest: 10 * time.Second, needs: capabilities{root: true}},
		{kind: Split, weight: 2, longest: 6 * time.Second, needs: capabilities{root: true}},
		{kind: DiskFull, weight: 2, longest: 8 * time.Second, needs: capabilities{root: true}},
		{kind: ShiftClock, weight: 2, longest: 8 * time.Second, needs: capabilities{clock: true}},
		{kind: SetActive, weight: 3},
		{kind: DuringPromotion, weight: 3, longest: 6 * time.Second, role: OnActive, followUps: onNode},
		{kind: DuringRewind, weight: 2, longest: 5 * time.Second, role: OnActive, followUps: onCopy},
		{kind: DuringClone, weight: 2, longest: 5 * time.Second, role: OnStandby, followUps: onCopy},
	}
)

// Kinds lists all kinds of faults.
func Kinds() []string {
	var names []string
	for _, d := range kinds {
		names = append(names, string(d.kind))
	}
	return names
}

// weightedFaults returns the selected kinds that are possible here, each repeated by its weight.
func weightedFaults(have capabilities, only []string) []faultSpec {
	var list []faultSpec
	for _, d := range kinds {
		if (have.root || !d.needs.root) && (have.clock || !d.needs.clock) && slices.Contains(only, string(d.kind)) {
			list = append(list, slices.Repeat([]faultSpec{d}, d.weight)...)
		}
	}
	return list
}

// draw generates the one to three consecutive faults of a round. The same random numbers produce
// the same round.
func draw(random *rand.Rand, specs []faultSpec, have capabilities) []Step {
	steps := make([]Step, 1+random.IntN(3))
	for i := range steps {
		steps[i] = drawStep(random, specs[random.IntN(len(specs))], have)
		if steps[i].Kind == Split {
			return steps[i : i+1] // a split has weaker checks, which must not hide other faults
		}
	}
	return steps
}

func drawStep(random *rand.Rand, d faultSpec, have capabilities) Step {
	s := Step{Kind: d.kind, Role: OnActive, Pick: random.IntN(1000), Out: random.IntN(2) == 0}
	if random.IntN(3) == 0 {
		s.Role = OnStandby
	}
	if d.role != "" {
		s.Role = d.role
	}
	if d.kind == KillDaemon || d.kind == FreezeDaemon {
		s.Daemon = daemons[random.IntN(len(daemons))]
	}
	if d.kind == ShiftClock {
		s.Shift = time.Duration(random.IntN(14400)-7200) * time.Second
	}
	followUps := d.followUps
	if len(followUps) > 0 {
		s.FollowUp = followUps[random.IntN(len(followUps))]
		if s.FollowUp == ThenIsolate && !have.root {
			s.FollowUp = ThenFreeze
		}
		s.Delay = time.Duration(random.IntN(400)) * time.Millisecond
	}
	if d.longest > 0 {
		// Favor short faults, because most of the action is in the first seconds.
		f := random.Float64()
		s.Hold = (200*time.Millisecond + time.Duration(f*f*float64(d.longest))).Round(time.Millisecond)
	}
	s.Gap = time.Duration(random.IntN(4000)) * time.Millisecond
	return s
}
