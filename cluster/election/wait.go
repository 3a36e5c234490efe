package election

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	// ShortWait is how long elections wait for any node that may serve a minority.
	ShortWait = 10 * time.Second
	// LongWait is how long they wait for a node that has said that it served one. It may have the
	// only copy of days of writes, so the reason for its delay does not matter.
	LongWait = 30 * time.Minute
	// minTried is how long such a node must have failed to take over before it is given up. Elections
	// may have spent most of LongWait on something else.
	minTried = LongWait / 2
	// maxPause is the longest time between two elections that belong to one wait.
	maxPause = time.Minute
)

// Wait is what one node's elections remember about the minorities that they wait for. The zero
// value waits for nobody. Its methods do not modify it.
type Wait struct {
	epoch  cluster.Epoch // the last one that had an active node
	last   time.Time     // of the last election
	since  time.Time     // since when an answer is not final; zero if all are
	served map[string]servedMinority
}

// servedMinority is a minority that a node has reported.
type servedMinority struct {
	partition *cluster.Partition
	since     time.Time // of its first report, plus the time in which it was not ready
	final     *Answer   // its last final answer, if any

	// It has won elections again and again from firstTry to lastTry. triedIn is the epoch of the last.
	firstTry, lastTry time.Time
	triedIn           cluster.Epoch
}

// Elector is what the node that holds an election knows about its own past.
type Elector struct {
	Node     string
	State    cluster.State
	CutOffAt time.Time // when it was last known to be cut off
	// Away is how long it did not replicate. The time since it has seen the lock become free does
	// not count, unless Consul was unreachable.
	Away time.Duration
}

// Suspects reports whether a silent node may be serving a minority. That is so just after the
// elector was cut off or away, or after an election has heard of such a node. The election must
// then ask all nodes, and use ForSilent for each that gives no answer.
func (w Wait) Suspects(now time.Time, v cluster.View, e Elector) bool {
	w = w.continued(now, v)
	wasCutOff := e.State == cluster.Standby && now.Sub(e.CutOffAt) < ShortWait
	return wasCutOff || e.wasAway(v) || now.Sub(w.since) < ShortWait || len(w.served) > 0
}

// wasAway reports whether the elector did not replicate for as long as another manager needs to
// begin serving a minority. An active node observes nothing while it hands over, but is not away.
func (e Elector) wasAway(v cluster.View) bool {
	return e.State != cluster.Active && slices.ContainsFunc(v.Managers(), func(name string) bool {
		return name != e.Node && v.MayServeMinority(name) && e.Away > v.Options(name).Duration("minority_after")
	})
}

// ForSilent returns the answer that stands for a suspected node that gave none.
func (w Wait) ForSilent(now time.Time, v cluster.View, node string) Answer {
	return Answer{Node: node, Serving: true, Partition: w.continued(now, v).served[node].partition}
}

// Apply decides whom an election still waits for. It returns the ballot to pass to Elect, and the
// next Wait. The final answers must have their last writes.
//
//   - An answer that is not final stays in the ballot for ShortWait. Nobody is elected meanwhile.
//   - It stays for LongWait if its node has served a minority whose database may be kept.
//   - For as long, a node with a minority's WAL is elected again if it has failed to take over.
//   - If it keeps failing, its database is then given up.
//   - So is that of a node with no_failover: at once if it has served the minority itself, and
//     otherwise after LongWait, in which the node that did may return.
func (w Wait) Apply(now time.Time, b Ballot) (Ballot, Wait) {
	w = w.continued(now, b.View).record(now, b)
	final := b
	final.Answers = slices.DeleteFunc(slices.Clone(b.Answers), Answer.serving)
	isAwaited := func(node string, avoid []string) bool {
		s, served := w.served[node]
		return served && now.Sub(s.since) <= LongWait && (s.final == nil || final.needs(*s.final, avoid))
	}
	for _, node := range b.Avoid {
		if s := w.served[node]; s.lastTry.Sub(s.firstTry) > minTried && now.Sub(s.since) > LongWait {
			b.GiveUp = append(b.GiveUp, node)
		}
	}
	for _, a := range final.Answers {
		s, served := w.served[a.Node]
		if served && b.View.Options(a.Node).Bool("no_failover") && (s.partition.Active == a.Node || now.Sub(s.since) > LongWait) {
			b.GiveUp = append(b.GiveUp, a.Node)
		}
	}
	b.Avoid = slices.DeleteFunc(slices.Clone(b.Avoid), func(node string) bool { return isAwaited(node, final.Avoid) })
	b.Answers = slices.DeleteFunc(slices.Clone(b.Answers), func(a Answer) bool {
		return a.Serving && now.Sub(w.since) > ShortWait && (!isAwaited(a.Node, nil) || final.losesAnyway(a))
	})
	return b, w
}

// continued returns w, or a new Wait if w belongs to an earlier failover or heal. It adds a
// minority's node that has won an election, which another node may have held.
func (w Wait) continued(now time.Time, v cluster.View) Wait {
	if w.epoch != v.Sync.Epoch || now.Sub(w.last) > maxPause {
		w = Wait{epoch: v.Sync.Epoch, last: now}
	}
	if kept := keptMinority(v); kept != nil {
		final := Answer{Node: kept.Node, Position: kept.Position, Partition: &kept.Partition}
		served := map[string]servedMinority{kept.Node: {partition: final.Partition, since: now, final: &final}}
		maps.Copy(served, w.served)
		w.served = served
	}
	return w
}

// record returns w after an election with the ballot b.
func (w Wait) record(now time.Time, b Ballot) Wait {
	next := Wait{epoch: w.epoch, last: now, served: map[string]servedMinority{}}
	maps.Copy(next.served, w.served)
	for _, a := range clearRejoined(b) {
		if p := b.forgottenPartition(a); a.Partition == nil && p != nil {
			a.Partition, a.Position = p, keptMinority(b.View).Position // a later timeline holds no commit
		}
		s := w.served[a.Node]
		if s.final != nil && a.Partition != nil && a.Partition.ServedAt.After(s.partition.ServedAt) {
			s.final = nil // it has served again
		}
		mayBeMended := b.waitsForMinority(a) && !b.View.Options(a.Node).Bool("no_failover")
		if s.final != nil && mayBeMended { // the wait for an operator does not count
			s.since = s.since.Add(now.Sub(w.last))
		}
		s.partition, s.since = a.Partition, cmp.Or(s.since, now)
		if a.Serving {
			next.since = cmp.Or(w.since, now)
		} else {
			s.final = &a
		}
		if now.Sub(s.lastTry) > maxPause { // it was not ready, or may be serving again
			s.firstTry = now
		}
		if e := b.View.Elected; e.Node == a.Node && e.Epoch > s.triedIn {
			s.lastTry, s.triedIn = now, e.Epoch
		}
		if next.served[a.Node] = s; a.Partition == nil {
			delete(next.served, a.Node)
		}
	}
	return next
}

// forgottenPartition returns the partition of keptMinority if a node has that database, or nil.
func (b Ballot) forgottenPartition(a Answer) *cluster.Partition {
	if kept := keptMinority(b.View); b.hasKeptMinority(a) && a.Position.Timeline > kept.Partition.Fork.Timeline {
		return &kept.Partition
	}
	return nil
}

// needs reports whether a minority's node has writes that may be kept, and that no other ready node
// in b has, apart from those to avoid.
func (b Ballot) needs(a Answer, avoid []string) bool {
	if tip, found := survivingTip(b); found && tip.Partition == nil && !b.hasKeptMinority(a) && a.isOutdatedBy(tip) {
		return false
	}
	replaces := func(o Answer) bool {
		ready := cmp.Or(invalidReason(b, o), ineligibleReason(b, o)) == "" && !slices.Contains(avoid, o.Node)
		return o.Node != a.Node && ready && o.hasWALUpTo(a.Position)
	}
	return a.mayHaveWrites() && !slices.ContainsFunc(b.Answers, replaces)
}

// losesAnyway reports whether the final answers in b show that the majority's database is kept,
// whatever the minority's node a will answer. With heal most-recent, the majority must have
// acknowledged commits for as long as that minority is known to have had a primary.
func (b Ballot) losesAnyway(a Answer) bool {
	b.Answers = clearRejoined(b)
	tip, found := survivingTip(b)
	switch {
	case !found || tip.Partition != nil || keptMinority(b.View) != nil:
		return false
	case b.View.IsUndone(a.Partition.Fork.Timeline):
		return true
	case laterFirst(tip.Position, a.Partition.Fork) >= 0:
		return false // a has all of the majority's WAL
	case b.healMode() == cluster.HealMajority:
		return true
	}
	servedAt := a.Partition.ServedAt
	return !servedAt.IsZero() && servedAt.Sub(tip.writtenAt()) <= ClockSkew && !b.majorityUnacknowledged([]Answer{a})
}
