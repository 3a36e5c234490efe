package history

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// recorded returns the events of a real three-node cluster: its start, a drill, a killed primary, a
// hand-over, and a killed active node.
func recorded(t *testing.T) []cluster.Event {
	t.Helper()
	text, err := os.ReadFile("testdata/events.json")
	if err != nil {
		t.Fatal(err)
	}
	var events []cluster.Event
	if err := json.Unmarshal(text, &events); err != nil {
		t.Fatal(err)
	}
	return events
}

func changes(t *testing.T, events []cluster.Event) []Change {
	t.Helper()
	list, err := Changes(events)
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// changeTo returns the change to an epoch.
func changeTo(t *testing.T, list []Change, epoch cluster.Epoch) Change {
	t.Helper()
	i := slices.IndexFunc(list, func(c Change) bool { return c.Epoch == epoch })
	if i < 0 {
		t.Fatalf("no change to epoch %d in %+v", epoch, list)
	}
	return list[i]
}

func steps(c Change) string {
	var names []string
	for _, s := range c.Steps {
		names = append(names, s.Name+" "+s.Node)
	}
	return strings.Join(names, ", ")
}

func TestEveryChangeIsARecord(t *testing.T) {
	list := changes(t, recorded(t))
	var got []string
	for _, c := range list {
		got = append(got, c.From+">"+c.Winner)
	}
	if want := []string{">node1", "node1>node2", "node2>node1", "node1>node2", "node2>node1", "node1>node2"}; !slices.Equal(got, want) {
		t.Errorf("got the changes %v, want %v", got, want)
	}
	for i, c := range list {
		if c.Epoch != cluster.Epoch(i+1) || c.Why == "" || !slices.IsSortedFunc(c.Steps[:4], func(a, b Step) int { return a.At.Compare(b.At) }) {
			t.Errorf("%+v", c)
		}
		if (c.OutageMs > 0) != (c.From != "") {
			t.Errorf("epoch %d: an outage of %d ms", c.Epoch, c.OutageMs)
		}
	}
	if c := list[0]; c.Asked || c.Why != "no node was active before" || steps(c) != "locked node1, promoted node1, writable node1, active node1, following node2, following node3" {
		t.Errorf("the start: %s; %+v", steps(c), c)
	}
}

func TestPostgresKilled(t *testing.T) {
	c := changeTo(t, changes(t, recorded(t)), 4)
	const why = "node1 lost the lock: its check postgres-port fails: does not accept connections: connection refused; " +
		"its check postgres-answer fails: does not answer select 1: connection refused"
	if c.Asked || c.Why != why {
		t.Errorf("why: %q, %v", c.Why, c.Asked)
	}
	if got := steps(c); got != "detected node2, elected node2, locked node2, promoted node2, writable node2, active node2, following node3, following node1" {
		t.Errorf("steps: %s", got)
	}
	var seen []string
	for _, s := range c.Seen {
		seen = append(seen, s.Node)
	}
	if !slices.Equal(seen, []string{"node2", "node3", "node1", "node1"}) || !strings.HasSuffix(c.Seen[3].What, "(PostgreSQL is not running)") {
		t.Errorf("seen: %+v", c.Seen)
	}
	if len(c.Answers) != 2 || c.Fate("node2") != "elected" || !strings.Contains(c.Fate("node3"), "node2 comes first") {
		t.Errorf("answers: %+v, %+v", c.Answers, c.Rejected)
	}
	if len(c.Silent) != 1 || c.Silent[0].Node != "node1" || !strings.Contains(c.Silent[0].Reason, "postgresql is not running") {
		t.Errorf("silent: %+v", c.Silent)
	}
	if c.Start.Timeline != 5 || c.Quorum.K != 1 || c.OutageMs != 294 {
		t.Errorf("%+v, %+v, outage %d ms", c.Start, c.Quorum, c.OutageMs)
	}
	if r := c.Return("node1"); r.Standby.IsZero() || r.How != "" {
		t.Errorf("got %+v, want node1 to rejoin without a rewind or clone", r)
	}
	if at, ok := c.At(Writable); !ok || at.IsZero() {
		t.Error("writable has no time")
	}
}

func TestHandOverRecordsWhoAsked(t *testing.T) {
	c := changeTo(t, changes(t, recorded(t)), 2)
	if !c.Asked || c.Why != "a drill, on node2" || c.By != "node1" || !strings.Contains(c.Fate("node1"), "handing over") {
		t.Errorf("%+v", c)
	}
}

// After a power cut of all hosts, the former active node can hold the election and lose it.
func TestElectionByFormerActiveNodeIsNoHandOver(t *testing.T) {
	events := recorded(t)
	e := &events[slices.IndexFunc(events, func(e cluster.Event) bool { return e.Kind == cluster.EventElected && e.Epoch == 4 })]
	e.Node = "node1"
	e.Data = []byte(`{"from": "node1", "winner": "node2", "rejected": [{"node": "node1", "reason": "it may lack files"}]}`)
	if c := changeTo(t, changes(t, events), 4); c.Asked || !strings.HasPrefix(c.Why, "node1 lost the lock") {
		t.Errorf("why: %q, %v", c.Why, c.Asked)
	}
}

func TestActiveNodeKilled(t *testing.T) {
	c := changeTo(t, changes(t, recorded(t)), 6)
	if c.Why != "node1 lost the lock: Consul's servers cannot reach it" || c.Return("node1") != (Return{Node: "node1"}) {
		t.Errorf("%+v", c)
	}
}

// event returns an event of node n, s seconds into a made-up history.
func event(s int, n string, epoch cluster.Epoch, kind string, data any) cluster.Event {
	text, err := json.Marshal(data)
	if err != nil {
		panic(err)
	}
	at := time.Date(2026, 1, 1, 12, 0, s, 0, time.UTC)
	return cluster.Event{ID: at.Format(time.RFC3339), At: at, Node: n, Epoch: epoch, Kind: kind, Message: n + " " + kind, Data: text}
}

func state(s int, n string, epoch cluster.Epoch, from, to cluster.State) cluster.Event {
	return event(s, n, epoch, cluster.EventState, cluster.StateChange{From: from, To: to})
}

// firstTerm returns the events with which a becomes active.
func firstTerm() []cluster.Event {
	return []cluster.Event{
		event(0, "a", 1, cluster.EventLock, nil), event(0, "a", 1, cluster.EventPromoted, wal.Position{Timeline: 2}),
		event(0, "a", 1, cluster.EventWritable, cluster.Quorum{}), state(1, "a", 1, cluster.Promoting, cluster.Active),
	}
}

func elected(s int, by, winner string, epoch cluster.Epoch) cluster.Event {
	at := time.Date(2026, 1, 1, 12, 0, s-1, 0, time.UTC)
	return event(s, by, epoch, cluster.EventElected, election.Record{From: "a", Winner: winner, Detected: at})
}

func TestNoNodeIsWritableYet(t *testing.T) {
	list := changes(t, append(firstTerm(), event(5, "b", 1, cluster.EventLost, cluster.Loss{Node: "a", Why: "a is gone"}), elected(7, "b", "c", 2)))
	c := changeTo(t, list, 2)
	if c.Winner != "" || c.From != "a" || c.Why != "a is gone" || c.OutageMs != 0 {
		t.Errorf("%+v", c)
	}
	if _, ok := c.At(Writable); ok {
		t.Error("the change has a writable step although no node is writable")
	}
}

func TestStalledWinnerIsAnAttempt(t *testing.T) {
	list := changes(t, append(firstTerm(), elected(5, "b", "c", 2), elected(9, "b", "b", 3),
		event(10, "b", 3, cluster.EventLock, nil), event(11, "b", 3, cluster.EventWritable, cluster.Quorum{}), state(12, "b", 3, cluster.Promoting, cluster.Active)))
	c := changeTo(t, list, 3)
	if len(list) != 2 || len(c.Attempts) != 1 || c.Attempts[0].Winner != "c" || c.Steps[0].SinceMs != 0 || c.OutageMs != 7000 {
		t.Errorf("%d changes; %+v", len(list), c)
	}
}

// A failure from which the old active node recovered is not the cause of a later change.
func TestEarlierTroubleIsForgotten(t *testing.T) {
	for name, recovery := range map[string][]cluster.Event{
		"the lock was taken again": {event(3, "b", 1, cluster.EventLost, cluster.Loss{Node: "a", Why: "old"}), event(4, "a", 1, cluster.EventLock, nil)},
		"active again":             {state(3, "a", 1, cluster.Active, cluster.Paused), state(4, "a", 1, cluster.Paused, cluster.Active)},
	} {
		list := changes(t, slices.Concat(firstTerm(), recovery, []cluster.Event{
			event(20, "b", 1, cluster.EventLost, cluster.Loss{Node: "a", Why: "new", Seen: time.Date(2026, 1, 1, 12, 0, 20, 0, time.UTC)}),
			elected(21, "b", "b", 2), event(22, "b", 2, cluster.EventWritable, cluster.Quorum{}),
		}))
		if c := changeTo(t, list, 2); c.Why != "new" || c.OutageMs != 2000 || len(c.Seen) != 1 {
			t.Errorf("%s: %+v", name, c)
		}
	}
}

// The events of the old active node's own promotion may have been trimmed long ago.
func TestAnUndoneHandOverIsForgottenInALongTerm(t *testing.T) {
	c := changeTo(t, changes(t, []cluster.Event{
		event(3, "a", 1, cluster.EventHandOver, cluster.HandOver{Why: "old"}), event(4, "a", 1, cluster.EventLock, nil),
		event(20, "b", 1, cluster.EventLost, cluster.Loss{Node: "a", Why: "new", Seen: time.Date(2026, 1, 1, 12, 0, 20, 0, time.UTC)}),
		elected(21, "b", "b", 2), event(21, "b", 2, cluster.EventLock, nil),
		elected(22, "b", "b", 3), event(22, "b", 3, cluster.EventLock, nil), event(23, "b", 3, cluster.EventWritable, cluster.Quorum{}),
	}), 3)
	if c.OutageMs != 3000 || len(c.Seen) != 1 {
		t.Errorf("the outage took %d ms, and began with %+v", c.OutageMs, c.Seen)
	}
}

// A partition is over for a node that follows the active node again. It explains no later change.
func TestAHealedPartitionIsForgotten(t *testing.T) {
	c := changeTo(t, changes(t, append(firstTerm(),
		event(3, "b", 1, cluster.EventVerdict, nil), event(4, "b", 1, cluster.EventMinority, nil), event(5, "b", 1, cluster.EventHeal, nil),
		event(6, "c", 1, cluster.EventVerdict, nil), event(7, "b", 1, cluster.EventFollowing, wal.Position{}),
		elected(21, "b", "b", 2), event(22, "b", 2, cluster.EventWritable, cluster.Quorum{}))), 2)
	if len(c.Seen) != 1 || c.Seen[0].What != "c verdict" {
		t.Errorf("seen: %+v, want only the verdict of c", c.Seen)
	}
}

// A WAL catch-up appears in the record of the next change, but is not a change by itself.
func TestWALCatchUpIsRecorded(t *testing.T) {
	lost := time.Date(2026, 1, 1, 12, 0, 5, 0, time.UTC)
	events := append(firstTerm(), event(5, "b", 1, cluster.EventLost, cluster.Loss{Node: "a", Why: "a is gone", Seen: lost}), event(6, "c", 2, cluster.EventCatchUp, nil))
	if list := changes(t, events); len(list) != 1 || len(list[0].Seen) != 0 {
		t.Errorf("got %+v, want no new change without an election", list)
	}
	c := changeTo(t, changes(t, append(events, elected(8, "b", "c", 2), event(9, "c", 2, cluster.EventWritable, cluster.Quorum{}),
		event(10, "d", 2, cluster.EventCatchUp, nil))), 2)
	if want := []Sighting{{"b", lost, "a is gone"}, {"c", lost.Add(time.Second), "c catch-up"}}; !slices.Equal(c.Seen, want) {
		t.Errorf("seen: %+v, want %+v", c.Seen, want)
	}
	if c.Why != "a is gone" || c.OutageMs != 4000 || steps(c) != "detected b, elected c, writable c" {
		t.Errorf("%s: %+v", steps(c), c)
	}
}

func TestReturnByRewind(t *testing.T) {
	list := changes(t, append(firstTerm(), elected(5, "b", "b", 2), event(6, "b", 2, cluster.EventWritable, cluster.Quorum{}),
		state(7, "a", 2, cluster.Active, cluster.Fenced), event(8, "a", 2, cluster.EventRewind, nil), state(9, "a", 2, cluster.Rejoining, cluster.Standby),
		event(10, "a", 2, cluster.EventFollowing, wal.Position{}), event(12, "a", 2, cluster.EventFollowing, wal.Position{})))
	c := changeTo(t, list, 2)
	r := c.Return("a")
	if r.How != cluster.EventRewind || r.Standby.Sub(r.Began) != time.Second {
		t.Errorf("%+v", r)
	}
	if got := steps(c); got != "detected b, elected b, writable b, following a" {
		t.Errorf("got the steps %s, want only one following step for a", got)
	}
}

func TestAnEarlierCloneIsNoReturn(t *testing.T) {
	list := changes(t, append(firstTerm(), event(4, "c", 1, cluster.EventClone, nil), state(4, "c", 1, cluster.Rejoining, cluster.Standby),
		elected(5, "b", "b", 2), event(6, "b", 2, cluster.EventWritable, cluster.Quorum{})))
	if r := changeTo(t, list, 2).Return("c"); r.How != "" {
		t.Errorf("c has returned by %s", r.How)
	}
}

func TestDamagedEventHidesNothing(t *testing.T) {
	events := recorded(t)
	broken := event(0, "node1", 4, cluster.EventState, nil)
	broken.At, broken.Data = events[len(events)-1].At, json.RawMessage(`{"to":`)
	list, err := Changes(append(events, broken))
	if err == nil || len(list) != 6 {
		t.Errorf("%d changes, error %v", len(list), err)
	}
}

func TestNoEvents(t *testing.T) {
	if list := changes(t, nil); len(list) != 0 {
		t.Errorf("%+v", list)
	}
}
