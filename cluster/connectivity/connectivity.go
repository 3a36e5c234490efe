// Package connectivity decides whether a node is cut off from the majority. Start with
// [Observation.Judge].
package connectivity

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// ProbeResult is the result of a direct probe of another voter.
type ProbeResult uint8

// The probe results. ProbeUnknown includes replies that prove nothing, such as an expired
// certificate.
const (
	ProbeUnknown ProbeResult = iota
	ProbeAnswered
	ProbeRefused // the host is up, but understudy is not listening
	ProbeSilent  // no answer in time, or no route
	ProbeOtherCA // its certificate is from a CA that this node does not know
	ProbeRemoved // it says that this node is no longer a member
)

func (r ProbeResult) String() string {
	switch r {
	case ProbeAnswered:
		return "answered"
	case ProbeRefused:
		return "refused"
	case ProbeSilent:
		return "silent"
	case ProbeOtherCA:
		return "other CA"
	case ProbeRemoved:
		return "removed"
	}
	return "unknown"
}

// Contact summarizes the probes of one voter. The zero value means that it has not been probed.
type Contact struct {
	Result   ProbeResult // of the latest probe
	At       time.Time   // when that probe ended
	Answered time.Time   // when the voter last answered; zero: it never has
	Misses   int         // probes in a row without an answer
}

// Next records the result of one more probe.
func (c Contact) Next(now time.Time, r ProbeResult) Contact {
	if r == ProbeAnswered {
		return Contact{Result: r, At: now, Answered: now}
	}
	return Contact{Result: r, At: now, Answered: c.Answered, Misses: c.Misses + 1}
}

// minMisses is how many probes in a row must fail before a voter counts as unreachable. A single
// failure may be a lost packet.
const minMisses = 2

// Outside is a host outside the cluster that shows whether the network works at all: the default
// gateway or a ping target.
type Outside struct {
	Name    string // for messages, such as "gateway 10.0.0.1"
	Reached cluster.Tri
}

// Observation is what one node has observed about its connections.
type Observation struct {
	Self   string
	Voters []string // all managers and witnesses, which may include Self; empty if unknown
	// RaftLeader is whether Consul has a leader, according to the local agent. It is Unknown if the
	// agent gave no usable answer, because a dead agent proves nothing about the network.
	RaftLeader cluster.Tri
	// LeaderHeard is when Consul's leader last contacted the local server, or zero if unknown. The
	// agent keeps reporting a leader for seconds after losing it.
	LeaderHeard time.Time
	Contacts    map[string]Contact
	Fresh       time.Duration // older contacts count as unknown
	Outside     []Outside     // the ping targets, or else the gateway; may be empty
	Asking      bool          // too few pings have ended to judge Outside
	// BootedAt is when the host booted. It is zero once the node has caught up; see HasCaughtUp.
	BootedAt time.Time
	// HadAllCommits is whether the last known sync set proves that this node has every commit.
	HadAllCommits bool
}

// BootWait is how long a node waits for the majority after a boot, because hosts return from a
// power cut minutes apart. A node that may lack acknowledged commits waits for an operator.
const BootWait = 5 * time.Minute

const endBootWait = "Start the other hosts. To serve without them, run 'sudo -u understudy touch /run/understudy/boot-wait-over'"

// HasCaughtUp reports whether a manager is active, or follows the active node and has the WAL that
// this node has published. That ends its wait after a boot. The leader key is no proof of an active
// node, because it survives a power cut.
func HasCaughtUp(r cluster.Report, set cluster.SyncSet) bool {
	return r.Open || r.Streaming && r.Follows != 0 && r.Follows == set.Epoch &&
		r.Position.Timeline >= set.Floor.Timeline && r.Position.LSN >= max(set.Floor.LSN, set.Written)
}

// Judgement is a verdict, together with the state that the next call of Judge needs. Start with the
// zero value.
type Judgement struct {
	Verdict cluster.Verdict
	Reason  string
	Reached []string // voters that answered, sorted, Self included
	Missing []string // voters that did not, sorted
	// Due is when the verdict will change if the observations stay the same, or zero if never.
	Due time.Time

	judgedAt     time.Time
	lastMajority time.Time // the latest time at which the node may have reached the majority
	wasCutOff    bool      // it was cut off, and has not been in the majority since
	healingSince time.Time // while wasCutOff: since when most voters answer again
	outsideSince time.Time // since when an outside host answers again after isolation
}

// Judge returns the node's verdict, given the previous judgement. after is minority_after.
//
// The node is in the minority if it has reached neither Consul's leader nor a majority of voters
// for the time after, and knows that both are still unreachable. It is isolated if, in addition, no
// other voter and no outside host responds. Anything unknown leads to Undecided.
//
// A node is also isolated if it reaches a majority only with voters that have another CA. They have
// probably removed it and replaced the CA, so it can never read its tombstone. Any server at their
// addresses can fake that. So it never counts as a majority: it can only stop this node.
//
// A node that would be in the minority is isolated if a voter says that it was removed. After a new
// gossip key, or a join under its name, it cannot read its tombstone either.
//
// The time counts from the last contact with the majority, not from when the silence was noticed. A
// period with unknown observations, or without calls of Judge, counts as possible contact.
//
// A Consul leader ends a minority at once, because its Raft election has already taken time. Direct
// answers alone end it once they have lasted a fifth of after. Until then the verdict is Undecided.
func (c Observation) Judge(now time.Time, after time.Duration, before Judgement) Judgement {
	j := c.judge(now, after, before)
	j.wasCutOff = j.Verdict != cluster.Majority && (before.wasCutOff || j.Verdict.IsCutOff())
	return j
}

func (c Observation) judge(now time.Time, after time.Duration, before Judgement) Judgement {
	j := Judgement{}
	var refused, unknown, otherCA, removed int
	for _, name := range slices.Sorted(slices.Values(c.Voters)) {
		switch result := c.result(now, name); result {
		case ProbeAnswered:
			j.Reached = append(j.Reached, name)
		default:
			j.Missing = append(j.Missing, name)
			switch result {
			case ProbeRefused:
				refused++
			case ProbeUnknown:
				unknown++
			case ProbeOtherCA:
				otherCA++
			case ProbeRemoved:
				removed++
			}
		}
	}
	all, reached := len(j.Reached)+len(j.Missing), len(j.Reached)
	needed := all/2 + 1
	answer := fmt.Sprintf("%d of %d voters answer", reached, all)
	j.judgedAt, j.lastMajority = now, c.lastMajorityContact(now, needed, before)

	switch {
	case c.RaftLeader == cluster.Yes:
		return j.as(cluster.Majority, "Consul has a leader")
	case all == 0:
		j.lastMajority = now
		return j.as(cluster.Undecided, "Consul has no leader and the members are not known")
	case reached >= needed:
		return j.majorityAnswers(now, after/5, before, answer)
	case reached+otherCA >= needed:
		j.lastMajority = now
		return j.as(cluster.Isolated, fmt.Sprintf("%s, and %d %s", answer, otherCA, cluster.OtherCA))
	case c.RaftLeader == cluster.Unknown:
		j.lastMajority = now
		return j.as(cluster.Undecided, answer+", and the local Consul agent cannot be asked for a leader")
	case reached+otherCA+unknown >= needed:
		j.lastMajority = now
		return j.as(cluster.Undecided, fmt.Sprintf("Consul has no leader, %s, and %d are not known", answer, otherCA+unknown))
	case !c.BootedAt.IsZero() && !c.HadAllCommits, now.Sub(c.BootedAt) < BootWait:
		return j.as(cluster.Undecided, answer+", and "+c.bootWaitReason(removed > 0))
	case now.Sub(j.lastMajority) < after:
		j.Due = j.lastMajority.Add(after)
		return j.as(cluster.Undecided, fmt.Sprintf("Consul has no leader and %s; the verdict changes if this lasts %s", answer, after))
	case !before.Verdict.IsCutOff() && c.mayBeBack(j.Missing, needed-reached):
		return j.as(cluster.Undecided, fmt.Sprintf("Consul has no leader and %s; waiting for a second probe to confirm it", answer))
	case removed > 0:
		return j.as(cluster.Isolated, answer+", and "+cluster.ErrRemoved.Error())
	}
	return j.minorityOrIsolated(c, before, reached <= 1 && refused == 0,
		fmt.Sprintf("for at least %s Consul has had no leader and %s", after, answer))
}

// bootWaitReason says why a host waits after its boot. A removed node must not be told to serve.
func (c Observation) bootWaitReason(removed bool) string {
	switch {
	case removed:
		return cluster.ErrRemoved.Error()
	case !c.HadAllCommits:
		return "this host has booted and may lack the last commits. " + endBootWait
	}
	return fmt.Sprintf("this host has booted less than %s ago. %s", BootWait, endBootWait)
}

// lastMajorityContact returns the latest time at which this node may have reached the majority:
// when enough voters last answered, or when Consul's leader was last heard.
func (c Observation) lastMajorityContact(now time.Time, needed int, before Judgement) time.Time {
	last := before.lastMajority
	var answered []time.Time
	for _, name := range slices.Sorted(slices.Values(c.Voters)) {
		if name == c.Self {
			needed--
		} else {
			answered = append(answered, c.Contacts[name].Answered)
		}
	}
	slices.SortFunc(answered, func(a, b time.Time) int { return b.Compare(a) })
	if needed > 0 && needed <= len(answered) {
		last = laterOf(last, answered[needed-1])
	}
	if c.RaftLeader == cluster.Yes {
		last = laterOf(last, c.LeaderHeard)
	}
	missedRounds := !before.judgedAt.IsZero() && now.Sub(before.judgedAt) > c.Fresh
	if missedRounds || before.lastMajority.IsZero() || last.After(now) || c.RaftLeader == cluster.Yes && c.LeaderHeard.IsZero() {
		return now
	}
	return last
}

func laterOf(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// mayBeBack reports whether enough of the missing voters have failed fewer than minMisses probes,
// so that a majority may still be reachable.
func (c Observation) mayBeBack(missing []string, enough int) bool {
	for _, name := range missing {
		if c.Contacts[name].Misses < minMisses {
			enough--
		}
	}
	return enough <= 0
}

// minorityOrIsolated returns the verdict for a node that is cut off. The verdict does not get worse
// until the outside hosts have been pinged often enough.
func (j Judgement) minorityOrIsolated(c Observation, before Judgement, alone bool, reason string) Judgement {
	switch {
	case alone && c.nothingOutside():
		return j.as(cluster.Isolated, reason+"; no answer from "+c.outsideNames())
	case alone && c.Asking && before.Verdict.IsCutOff() && !c.reachesOutside():
		return j.as(before.Verdict, before.Reason)
	case alone && c.Asking && !c.reachesOutside():
		return j.as(cluster.Undecided, reason+"; still waiting for pings to "+c.outsideNames())
	}
	return j.notIsolated(c, before, reason)
}

// notIsolated returns the verdict for a node that is cut off but not isolated. Whatever ended an
// isolation may have brought the voters back too. So they are probed again before the node counts
// as a minority and starts to serve.
func (j Judgement) notIsolated(c Observation, before Judgement, reason string) Judgement {
	j.outsideSince = before.outsideSince
	if before.Verdict == cluster.Isolated {
		j.outsideSince = j.judgedAt
	}
	if before.Verdict != cluster.Minority && !j.outsideSince.IsZero() && j.judgedAt.Sub(j.outsideSince) <= c.Fresh {
		j.Due = j.outsideSince.Add(c.Fresh)
		return j.as(cluster.Undecided, reason+"; an outside host answers again, so the voters are probed again")
	}
	return j.as(cluster.Minority, reason)
}

// majorityAnswers returns the verdict while most voters answer but Consul has no leader.
func (j Judgement) majorityAnswers(now time.Time, stableFor time.Duration, before Judgement, answer string) Judgement {
	if !before.wasCutOff {
		return j.as(cluster.Majority, "Consul has no leader, but "+answer)
	}
	j.healingSince = before.healingSince
	if j.healingSince.IsZero() || now.Before(j.healingSince) {
		j.healingSince = now
	}
	if now.Sub(j.healingSince) < stableFor {
		return j.as(cluster.Undecided, fmt.Sprintf("%s again; the verdict changes if this lasts %s", answer, stableFor))
	}
	return j.as(cluster.Majority, "Consul has no leader, but "+answer)
}

func (j Judgement) as(v cluster.Verdict, reason string) Judgement {
	j.Verdict, j.Reason = v, reason
	return j
}

// Report returns the judgement in the form that the other daemons read.
func (j Judgement) Report(now time.Time) cluster.VerdictReport {
	return cluster.VerdictReport{Verdict: j.Verdict, Reason: j.Reason, Reached: j.Reached, Missing: j.Missing, At: now}
}

// Resume restores a judgement from a recent report after a restart. A node that was cut off stays
// so. Any other verdict is judged from scratch.
func Resume(r cluster.VerdictReport, now time.Time, after time.Duration) Judgement {
	j := Judgement{Verdict: r.Verdict, Reason: r.Reason, Reached: r.Reached, Missing: r.Missing}
	if j.Verdict.IsCutOff() {
		j.wasCutOff, j.lastMajority = true, now.Add(-after)
	}
	return j
}

// Same reports whether two judgements have the same verdict and the same reachable voters.
func (j Judgement) Same(o Judgement) bool {
	return j.Verdict == o.Verdict && slices.Equal(j.Reached, o.Reached) && slices.Equal(j.Missing, o.Missing)
}

func (c Observation) result(now time.Time, name string) ProbeResult {
	if name == c.Self {
		return ProbeAnswered
	}
	contact, ok := c.Contacts[name]
	if !ok || now.Sub(contact.At) > c.Fresh {
		return ProbeUnknown
	}
	return contact.Result
}

// nothingOutside reports whether there are outside hosts and all of them are known to be
// unreachable.
func (c Observation) nothingOutside() bool {
	return len(c.Outside) > 0 &&
		!slices.ContainsFunc(c.Outside, func(o Outside) bool { return o.Reached != cluster.No })
}

func (c Observation) reachesOutside() bool {
	return slices.ContainsFunc(c.Outside, func(o Outside) bool { return o.Reached == cluster.Yes })
}

func (c Observation) outsideNames() string {
	var names []string
	for _, o := range c.Outside {
		names = append(names, o.Name)
	}
	return strings.Join(names, ", ")
}
