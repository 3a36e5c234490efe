package alert

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

const (
	// clearAfter is how long a problem must be gone before its alarm is cleared.
	clearAfter = 5 * time.Second
	// extraWait is added to RaiseAfter for a problem that has breaks shorter than clearAfter. One
	// missed poll of a node or of Consul is such a break.
	extraWait = time.Minute
)

// Tracker knows how long each problem has lasted, so that a short one raises no alarm. Every
// monitor keeps one in memory, to be ready when it becomes the sender.
type Tracker struct {
	began   time.Time // of the first snapshot, or the first after a pause
	now     time.Time
	stale   time.Time // of the last snapshot without Consul, or else began
	current []health.Alarm
	seen    map[string]span // by key, and by causeKey
}

// span is when a problem was seen. It has had no break since resumed.
type span struct{ first, resumed, last time.Time }

func (s span) hasLasted(raiseAfter time.Duration, now time.Time) bool {
	return now.Sub(s.resumed) >= raiseAfter || now.Sub(s.first) >= raiseAfter+extraWait
}

// Observe notes what is wrong at one moment.
func (t *Tracker) Observe(snapshot health.Snapshot) {
	before, now, alarms := t.now, snapshot.At, health.Alarms(snapshot)
	if t.seen == nil {
		t.seen = map[string]span{}
	}
	// A monitor that was frozen is like a new one: it has not seen that any problem was gone.
	if now.Sub(before) >= clearAfter {
		t.began, t.stale = now, now
	}
	if snapshot.IsStale() {
		t.stale = now
	}
	for _, a := range alarms {
		t.note(a.Key(), before, now)
		for _, c := range a.Causes {
			t.note(causeKey(a, c), before, now)
		}
	}
	t.now, t.current = now, alarms
	// Without Consul it is unknown whether a node is active, unless one says so. A long outage has
	// an alarm of its own.
	isShortOutage := func(a health.Alarm) bool { return a.Kind == health.NoConsul && !t.hasLasted(a) }
	if snapshot.Active() == "" && slices.ContainsFunc(alarms, isShortOutage) {
		t.suspend(health.Alarm{Kind: health.NoActive}, before)
	}
	maps.DeleteFunc(t.seen, func(_ string, s span) bool { return now.Sub(s.last) >= clearAfter })
}

func causeKey(a health.Alarm, cause string) string { return a.Key() + "/" + cause }

func (t *Tracker) note(key string, before, now time.Time) {
	s := t.seen[key]
	if s.last.IsZero() || !s.last.Equal(before) {
		s.resumed = now
	}
	t.seen[key] = span{cmp.Or(s.first, now), s.resumed, now}
}

// lastingCauses returns the causes of a raised alarm, sorted. Like an alarm, a new cause counts
// once it has lasted, and a known one until it has been gone for clearAfter.
func (t *Tracker) lastingCauses(a health.Alarm, known []string) (causes []string) {
	for _, c := range slices.Concat(a.Causes, known) {
		s, seen := t.seen[causeKey(a, c)]
		if seen && (slices.Contains(known, c) || s.hasLasted(a.Kind.RaiseAfter(), t.now)) {
			causes = append(causes, c)
		}
	}
	slices.Sort(causes)
	return slices.Compact(causes)
}

// suspend keeps a problem from the last observation, but does not count the time since then.
func (t *Tracker) suspend(a health.Alarm, before time.Time) {
	if s, ok := t.seen[a.Key()]; ok && s.last.Equal(before) {
		unknown := t.now.Sub(before)
		t.seen[a.Key()] = span{s.first.Add(unknown), s.resumed.Add(unknown), t.now}
	}
}

// Clone returns a copy that later observations do not change.
func (t *Tracker) Clone() *Tracker {
	c := *t
	c.seen = maps.Clone(t.seen)
	return &c
}

// Lasting returns the alarms whose problem has lasted long enough.
func (t *Tracker) Lasting() []health.Alarm {
	return slices.DeleteFunc(slices.Clone(t.current), func(a health.Alarm) bool { return !t.hasLasted(a) })
}

func (t *Tracker) hasLasted(a health.Alarm) bool {
	return t.seen[a.Key()].hasLasted(a.Kind.RaiseAfter(), t.now)
}

func (t *Tracker) hasHadConsulFor(d time.Duration) bool { return t.now.Sub(t.stale) >= d }

func (t *Tracker) isGone(a health.Alarm) bool { return t.isKeyGone(a.Key()) }

func (t *Tracker) isKeyGone(key string) bool {
	return t.now.Sub(t.began) >= clearAfter && t.now.Sub(t.seen[key].last) >= clearAfter
}

// Sender returns the node that sends alerts, as far as this snapshot tells. It prefers a manager
// that reaches Consul, then a node with channels, then the active node, then a voter: a runner that
// was taken over would send nothing. Nodes may disagree for a moment. An alert may then be sent
// twice, but it is not lost.
func Sender(s health.Snapshot) string {
	// An active node that holds the lock is alive, even if it does not answer. It cannot know that
	// others would send in its place, so all nodes choose it. So does that node, if it cannot reach
	// itself.
	if active := s.Active(); !s.IsStale() && active != "" && !s.Node(active).Online {
		return active
	}
	running := slices.DeleteFunc(slices.Clone(s.Nodes), func(n health.Node) bool { return n.Report.Vitals.At.IsZero() })
	// Only a manager can use the cluster's ledger.
	if !s.IsStale() && (isManager(s.Node(s.Self)) || slices.ContainsFunc(running, isManager)) {
		running = slices.DeleteFunc(running, func(n health.Node) bool { return !isManager(n) })
	}
	if s.IsStale() { // a witness or a runner that has Consul does not send this node's alarms
		running = slices.DeleteFunc(running, func(n health.Node) bool { return !isManager(n) && n.Report.Vitals.HasConsul })
	}
	if len(running) == 0 {
		return s.Self
	}
	first := func(is func(health.Node) bool, a, b health.Node) int {
		return cmp.Compare(cluster.TriOf(is(b)), cluster.TriOf(is(a)))
	}
	return slices.MinFunc(running, func(a, b health.Node) int {
		return cmp.Or(
			first(isManagerWithConsul, a, b),
			first(func(n health.Node) bool { return len(n.Report.Vitals.Channels) > 0 }, a, b),
			first(func(n health.Node) bool { return n.Name == s.Active() }, a, b),
			first(func(n health.Node) bool { return n.Kind.Votes() }, a, b),
			strings.Compare(a.Name, b.Name))
	}).Name
}

func isManager(n health.Node) bool { return n.Kind == cluster.Manager }

func isManagerWithConsul(n health.Node) bool { return isManager(n) && n.Report.Vitals.HasConsul }
