package election

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// ClockSkew is the largest difference between two clocks at which commit times are still compared.
// A commit must also be later than another by more than this to count as the later one.
const ClockSkew = 5 * time.Second

// MaxMissed is how long the other side may have taken writes that a minority lacks, before that
// minority was cut off or while it had no primary. One that missed more has an outdated database,
// which is never kept.
const MaxMissed = time.Minute

// Served returns the partition p after it had a primary at the given time. If it had none for more
// than MaxMissed before, its outage extends to that time.
func Served(p cluster.Partition, at time.Time) cluster.Partition {
	if !p.ServedAt.IsZero() && at.Sub(p.ServedAt) > MaxMissed {
		p.Outage = cluster.Period{From: cmp.Or(p.Outage.From, p.ServedAt), To: at}
	}
	p.ServedAt = at
	return p
}

// ElectInMinority chooses the node that serves a minority partition. It needs the answers of all
// nodes in that partition. A node that already serves stays; otherwise the furthest node wins.
// There is no winner while any node is not known to be in the minority.
//
// Unlike Elect, it does not require the acknowledged commits. The minority's writes are at risk
// whichever node serves it.
func ElectInMinority(v cluster.View, answers []Answer) Outcome {
	e := &electorate{}
	for _, a := range answers {
		switch reason := minorityRejectReason(v, a); {
		case a.Verdict == cluster.Majority:
			return Outcome{Reason: a.Node + " is in the majority", Majority: a.Node}
		case a.Verdict != cluster.Minority:
			return Outcome{Reason: fmt.Sprintf("%s is not known to be in the minority: %s", a.Node, a.Verdict)}
		case reason != "" && !a.Serving:
			e.reject(a.Node, reason)
		default:
			e.eligible = append(e.eligible, a)
		}
	}
	if len(e.eligible) == 0 {
		return e.undecided("no node in this minority partition can be active")
	}
	b := Ballot{View: v}
	slices.SortFunc(e.eligible, func(x, y Answer) int {
		if x.Serving || y.Serving {
			return cmp.Or(trueFirst(x.Serving, y.Serving), trueFirst(x.servesMinority(), y.servesMinority()), strings.Compare(x.Node, y.Node))
		}
		return cmp.Or(trueFirst(x.Warning == "", y.Warning == ""), cmp.Compare(y.Position.Timeline, x.Position.Timeline), bestFirst(b, x, y))
	})
	best := e.eligible[0]
	for _, a := range e.eligible[1:] {
		e.reject(a.Node, cmp.Or(a.Warning, lossReason(b, best, a)))
	}
	return Outcome{Winner: best.Node,
		Reason:   fmt.Sprintf("%s is furthest ahead in this minority partition, at %s", best.Node, best.Position),
		Rejected: e.rejected}
}

// minorityRejectReason returns why a node cannot serve its minority, or "".
func minorityRejectReason(v cluster.View, a Answer) string {
	b := Ballot{View: v, Epoch: a.Epoch} // there is no promise to compare
	return cmp.Or(invalidReason(b, a), ineligibleReason(b, a))
}

// servesMinority reports whether the node already serves its minority, rather than preparing to.
func (a Answer) servesMinority() bool { return a.Partition != nil && a.Partition.Active == a.Node }

// trueFirst orders true before false.
func trueFirst(x, y bool) int {
	switch {
	case x == y:
		return 0
	case x:
		return -1
	}
	return 1
}

// LastWrite records when data on a node last changed after a fork.
type LastWrite struct {
	At       time.Time `json:"at"`                  // commit time; zero if nothing was written
	First    time.Time `json:"first,omitzero"`      // time of the first commit after the fork
	Clock    time.Time `json:"clock"`               // the writer's clock now; zero if unknown
	ServedBy string    `json:"served_by,omitempty"` // who served the minority; empty in the majority

	// Recycled is set if the node no longer has the WAL of the fork, so that First is unknown. The
	// other side's Before bounds it: the time of the last commit before the fork, or zero if unknown.
	Recycled bool      `json:"recycled,omitempty"`
	Before   time.Time `json:"before,omitzero"`

	// BeforeOwnFork is set by a minority that forked later than the fork in question. It is the
	// time of the last commit that it has from the majority, or zero if unknown.
	BeforeOwnFork time.Time `json:"before_own_fork,omitzero"`

	// Took is how long the node needed to find the commit, until it read Clock. ClockError is the
	// possible error of Clock: the time that the answer may have spent in transit.
	Took       time.Duration `json:"took_ns"`
	ClockError time.Duration `json:"clock_error_ns,omitempty"`
}

// BestCase returns w so that its time in transit reduces the difference between the clocks, instead
// of adding to it. It tells whether asking again can help, and must not decide a heal.
func (w LastWrite) BestCase() LastWrite {
	w.ClockError = -w.ClockError
	return w
}

// Received sets ClockError from when the request was sent and the answer arrived. Both times are
// read from the caller's monotonic clock.
func (w LastWrite) Received(sent, arrived time.Time) LastWrite {
	w.ClockError = max(0, arrived.Sub(sent)-w.Took)
	return w
}

// Later advances a known Clock, for a comparison that happens that much later.
func (w LastWrite) Later(by time.Duration) LastWrite {
	if !w.Clock.IsZero() {
		w.Clock = w.Clock.Add(by)
	}
	return w
}

// clockDistance returns the largest possible difference between the clocks of two writers.
func (w LastWrite) clockDistance(o LastWrite) time.Duration {
	return w.Clock.Sub(o.Clock).Abs() + w.ClockError + o.ClockError
}

// MinorityWins reports whether the minority's database is kept after a partition in which both
// sides may have been written, and why. The side with the later commit wins. The majority wins if
// the minority was outdated, and whenever the order is uncertain: a time is unknown, the commits
// are too close, or the clocks differ too much. Against a majority that was not written, the
// minority needs no time.
func MinorityWins(mode cluster.HealMode, majority, minority Answer) (bool, string) {
	switch {
	case mode == cluster.HealMajority:
		return false, "the option heal is majority"
	case minority.LastWrite == nil && majority.LastWrite != nil && majority.LastWrite.At.IsZero():
		return true, "nothing was written on " + majority.Node
	case majority.LastWrite == nil || minority.LastWrite == nil:
		return false, fmt.Sprintf("the time of the last commit on %s or %s is not known", majority.Node, minority.Node)
	case minority.LastWrite.At.IsZero():
		return false, "nothing was written on " + minority.Node
	case minority.wasBehind(majority) && majority.LastWrite.Recycled:
		return false, fmt.Sprintf("%s may have been outdated before it was cut off, and %s no longer has the WAL that would tell",
			minority.Node, majority.Node)
	case minority.wasBehind(majority):
		return false, fmt.Sprintf("%s was outdated before it was cut off: it lacks the commits since %s",
			minority.Node, formatTime(majority.LastWrite.First))
	case minority.wasDownWhileWritten(majority):
		return false, fmt.Sprintf("%s is outdated: its minority had no primary from %s on, while %s took writes",
			minority.Node, formatTime(minority.outage().From), majority.Node)
	}
	apart, later := majority.LastWrite.clockDistance(*minority.LastWrite), minority.LastWrite.At.Sub(majority.LastWrite.At)
	switch {
	case majority.LastWrite.At.IsZero():
		return true, "nothing was written on " + majority.Node
	case majority.LastWrite.Clock.IsZero() || minority.LastWrite.Clock.IsZero():
		return false, fmt.Sprintf("the clock of %s or %s is not known, so their commits cannot be compared", majority.Node, minority.Node)
	case apart > ClockSkew:
		return false, fmt.Sprintf("the clocks of %s and %s may be %s apart, so their commits cannot be compared",
			majority.Node, minority.Node, apart.Round(100*time.Millisecond))
	}
	return later > ClockSkew, fmt.Sprintf("the last commit on %s was at %s, on %s at %s",
		majority.Node, formatTime(majority.LastWrite.At), minority.Node, formatTime(minority.LastWrite.At))
}

// isOutdatedBy reports whether the minority node a has missed more than MaxMissed of o's commits
// at times when its own side took no writes. Such a node was off for long, or was reverted to a
// snapshot.
func (a Answer) isOutdatedBy(o Answer) bool { return a.wasBehind(o) || a.wasDownWhileWritten(o) }

// wasDownWhileWritten reports whether o was written for more than MaxMissed during the outage of
// a's minority. Only o's first and last commit are known, so all the time between them counts.
func (a Answer) wasDownWhileWritten(o Answer) bool {
	writes, known := a.writesOf(o)
	return known && a.Partition != nil && !a.descendsFrom(o) && a.outage().Overlap(writes) > MaxMissed
}

// writesOf returns the period from o's first commit after the fork to its last. If o has recycled
// the first, the period begins as early as a cannot rule out.
func (a Answer) writesOf(o Answer) (writes cluster.Period, known bool) {
	other := o.lastWrite()
	if other.Recycled {
		return cluster.Period{From: a.lastWrite().Before, To: other.At}, !a.descendsFrom(o)
	}
	return cluster.Period{From: other.First, To: other.At}, !other.First.IsZero()
}

// outage returns the outage of a's minority. A host that resumes after a long freeze can commit
// before it records the outage, so the last commit counts too.
func (a Answer) outage() cluster.Period { return Served(*a.Partition, a.writtenAt()).Outage }

// wasBehind reports whether the minority node a lacks more than MaxMissed of the commits that o
// had before a was cut off.
func (a Answer) wasBehind(o Answer) bool {
	writes, known := a.writesOf(o)
	hasFirst := !writes.From.IsZero() && a.lastWrite().First.Equal(writes.From)
	if a.Partition == nil || !known || hasFirst {
		return false
	}
	return min(writes.To.Sub(writes.From), a.Partition.Since.Sub(writes.From)) > MaxMissed
}

// isOutdatedAmong reports whether one of the minorities outdates a.
//
// A minority that forked earlier is a special case, if the majority may have acknowledged commits
// after that. Then a has those commits, and lacks the other's only because it stayed with the
// majority. So it can be behind only by what was written after the majority's last commit.
func (b Ballot) isOutdatedAmong(a Answer, minorities []Answer) bool {
	return slices.ContainsFunc(minorities, func(o Answer) bool {
		forkedLater := laterFirst(a.Partition.Fork, o.Partition.Fork) < 0
		switch {
		case !forkedLater || b.majorityUnacknowledged(append([]Answer{o}, minorities...)):
			return a.isOutdatedBy(o)
		case b.healMode() == cluster.HealMajority:
			return false
		}
		left := a.lastWrite().BeforeOwnFork
		missed := min(o.writtenAt().Sub(left), a.Partition.Since.Sub(left))
		return a.wasDownWhileWritten(o) || a.wasBehind(o) && !left.IsZero() && missed > MaxMissed
	})
}

func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05.000") }

// rankMinorities sorts minorities by their last write, the latest first. If the order is uncertain,
// or heal is majority, the one that forked last comes first: it has the most of the majority's WAL.
// An outdated minority comes last.
func (b Ballot) rankMinorities(minorities []Answer) {
	if len(minorities) == 0 {
		return
	}
	all := slices.Clone(minorities)
	isCurrent := func(a Answer) bool { return !b.isOutdatedAmong(a, all) }
	first := slices.MinFunc(minorities, func(x, y Answer) int { return cmp.Or(lastWrittenFirst(x, y), furthestFirst(x, y)) })
	mayBeLatest := func(a Answer) bool {
		switch {
		case b.healMode() == cluster.HealMajority, a.LastWrite == nil:
			return true
		case a.LastWrite.At.IsZero():
			return false // nothing was written, so its clock does not matter
		}
		known := !first.clock().IsZero() && !a.clock().IsZero()
		return !known || first.writtenAt().Sub(a.writtenAt()) <= ClockSkew || first.lastWrite().clockDistance(a.lastWrite()) > ClockSkew
	}
	slices.SortFunc(minorities, func(x, y Answer) int {
		return cmp.Or(trueFirst(isCurrent(x), isCurrent(y)), trueFirst(mayBeLatest(x), mayBeLatest(y)),
			laterFirst(x.Partition.Fork, y.Partition.Fork), lastWrittenFirst(x, y), furthestFirst(x, y))
	})
}

// lastWrittenFirst orders answers by their last write.
func lastWrittenFirst(x, y Answer) int { return y.writtenAt().Compare(x.writtenAt()) }

// writtenAt returns when the node was last written, or zero if never or unknown.
func (a Answer) writtenAt() time.Time { return a.lastWrite().At }

// clock returns the writer's clock at the time of the answer, or zero if unknown.
func (a Answer) clock() time.Time { return a.lastWrite().Clock }

func (a Answer) lastWrite() (w LastWrite) {
	if a.LastWrite != nil {
		w = *a.LastWrite
	}
	return w
}

// EarliestFork returns the earliest LSN at which the histories of the answers diverge. ok is false
// if no answer comes from a minority.
func EarliestFork(answers []Answer) (at wal.LSN, ok bool) {
	at = ^wal.LSN(0)
	for i, a := range answers {
		if a.Partition != nil {
			at, ok = min(at, a.Partition.Fork.LSN), true
		}
		for _, o := range answers[:i] {
			if a.Position.LSN > 0 && o.Position.LSN > 0 && !a.descendsFrom(o) && !o.descendsFrom(a) {
				at = min(at, a.History.Fork(a.Position.Timeline, o.History, o.Position).LSN)
			}
		}
	}
	return at, ok
}

// survivingTip returns the furthest answer on the timeline history that the cluster keeps. Outside
// a minority, only elected nodes promote, so the latest timeline there is the majority's. A
// minority's history is kept instead if it contains all of the majority's, or if MinorityWins
// decides so.
func survivingTip(b Ballot) (tip Answer, found bool) {
	var majority, minorities []Answer
	for _, a := range b.Answers {
		switch {
		case invalidReason(b, a) != "":
		case a.Partition == nil:
			majority = append(majority, a)
		default:
			minorities = append(minorities, a)
		}
	}
	slices.SortFunc(majority, furthestFirst)
	if len(majority) > 0 {
		majority[0].LastWrite = b.lastWriteOf(majority)
	}
	b.rankMinorities(minorities)
	switch {
	case len(majority)+len(minorities) == 0:
		return Answer{}, false
	case len(minorities) == 0:
		return majority[0], true
	case len(majority) == 0 || slices.ContainsFunc(minorities, func(s Answer) bool { return s.supersedes(majority[0]) }):
		return minorities[0], true // it has all of the majority's WAL, or outranks one that has
	}
	if b.majorityUnacknowledged(minorities) && !minorities[0].isOutdatedBy(majority[0]) {
		majority[0].LastWrite = &LastWrite{} // no commit there counts, so neither does its clock
	}
	if wins, _ := MinorityWins(b.healMode(), majority[0], minorities[0]); wins && !majority[0].descendsFrom(minorities[0]) {
		return minorities[0], true
	}
	return majority[0], true
}

// waitsForMinority reports whether a node has a minority's writes, and cannot be active for now.
// Those may be the writes of days, so an election does not give them up for a full disk.
func (b Ballot) waitsForMinority(a Answer) bool {
	return a.Partition != nil && a.NotReady != "" && a.mayHaveWrites() && b.healMode() != cluster.HealMajority
}

func (a Answer) mayHaveWrites() bool { return a.LastWrite == nil || !a.writtenAt().IsZero() }

func (b Ballot) healMode() cluster.HealMode { return cluster.HealMode(b.View.Options("").Get("heal")) }

// supersedes reports whether the minority node a has all of the majority's WAL that o has. Either
// a's history continues from o's position, or a forked from a later timeline than o's.
func (a Answer) supersedes(o Answer) bool {
	behind := a.Position.Timeline == o.Position.Timeline && a.Position.LSN < o.Position.LSN
	return a.descendsFrom(o) && !behind || a.Partition.Fork.Timeline > o.Position.Timeline
}

// majorityUnacknowledged reports whether the majority cannot have acknowledged a commit after the
// best-ranked minority forked. That is so if too many members of the sync set were cut off by then.
// A floor beyond the fork proves the opposite: a member was reverted to a snapshot.
func (b Ballot) majorityUnacknowledged(minorities []Answer) bool {
	if b.forkedBelowFloor(minorities[0]) {
		return false
	}
	others := b.View.Sync.Members
	for _, minority := range minorities {
		if minority.Partition.Fork.LSN <= minorities[0].Partition.Fork.LSN {
			others = slices.DeleteFunc(slices.Clone(others), func(m string) bool { return m == minority.Node })
		}
	}
	return b.View.SyncMode() != cluster.Async && len(others) < b.View.Sync.K
}

// lastWriteOf returns the last write on the history of majority[0], which is the furthest answer.
// Any node on that history can report it. Commit times come from the clock of the last active node,
// so that node's own clock reading is used if it has answered. In a hand-over, that node has judged
// the claim already, and knows best.
func (b Ballot) lastWriteOf(majority []Answer) (last *LastWrite) {
	for _, o := range majority {
		if majority[0].descendsFrom(o) && o.LastWrite != nil && (last == nil || o.LastWrite.At.After(last.At)) {
			last = o.LastWrite
		}
	}
	i := slices.IndexFunc(b.Answers, func(a Answer) bool { return a.Node == b.View.Leader.Node })
	switch {
	case i < 0 || last == nil:
		return last
	case b.Answers[i].LastWrite == nil, b.Target != "":
		return b.Answers[i].LastWrite
	}
	w := *last
	w.Clock, w.ClockError = b.Answers[i].LastWrite.Clock, b.Answers[i].LastWrite.ClockError
	return &w
}

// clearRejoined returns the answers, with Partition cleared for nodes that have rejoined the
// cluster. Such a node is on the timeline of the active node that published the sync set, so the
// commits that it confirmed there are the cluster's.
func clearRejoined(b Ballot) []Answer {
	answers := slices.Clone(b.Answers)
	for i, a := range answers {
		if a.Partition != nil && a.PromotedIn > a.Partition.Epoch && a.PromotedIn == b.View.Sync.Epoch {
			answers[i].Partition = nil
		}
	}
	return answers
}

// MaxTimeline returns the latest timeline that the cluster or one of its minorities is known to
// have used. See Assignment.MaxTimeline.
func MaxTimeline(b Ballot) wal.Timeline {
	last := max(b.View.Elected.MaxTimeline, b.View.Leader.Timeline)
	for _, a := range b.withoutUnpublished().Answers {
		if invalidReason(b, a) == "" {
			last = max(last, a.Position.Timeline)
		}
	}
	return last
}

// descendsFrom reports whether o's position is in a's history, or on a's own timeline.
func (a Answer) descendsFrom(o Answer) bool {
	return a.History.IsAncestor(a.Position.Timeline, o.Position, o.History)
}

// accountsFor reports whether o's answer counts when a's history is kept. It does if every commit
// that o confirmed for the majority is in that history, or was weighed when the history was chosen.
func (a Answer) accountsFor(o Answer) bool {
	return a.Partition != nil || a.descendsFrom(o) || o.Partition != nil && a.History.Contains(a.Position.Timeline, o.Partition.Fork)
}
