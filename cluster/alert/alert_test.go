package alert

import (
	"encoding/json"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
)

// world is two managers, a and b, as the monitor of b sees them.
type world struct {
	now      time.Time
	active   string
	epoch    cluster.Epoch
	offline  string
	broken   string // does not stream
	unsynced bool
	cutOff   string
	noConsul string
	changes  []history.Change
	report   func(*cluster.Report) // changes that of a
	own      func(*cluster.Report) // changes that of b
	mode     cluster.Mode          // of b
	witness  bool                  // there is a third voter
	change   func(*health.Snapshot)

	tracker Tracker
	ledger  Ledger
	local   Ledger
}

func newWorld() *world {
	w := &world{now: time.Date(2026, 12, 24, 3, 0, 0, 0, time.UTC), active: "a", epoch: 1}
	w.run(time.Minute)
	return w
}

func (w *world) snapshot() health.Snapshot {
	s := health.Snapshot{At: w.now, Self: "b", CutOff: w.cutOff, NoConsul: w.noConsul, View: cluster.View{
		Info: &cluster.Info{ID: "c1"}, Nodes: map[string]cluster.Node{}, Sync: cluster.SyncSet{Active: w.active, K: 1},
		Leader: cluster.Leader{Node: w.active, Epoch: w.epoch, Held: true, Ready: true},
	}}
	if w.witness {
		s.View.Nodes["w"] = cluster.Node{Name: "w", Kind: cluster.Witness}
	}
	if w.unsynced {
		s.View.Sync.K = 0
	}
	for _, name := range []string{"a", "b"} {
		n := health.Node{Node: cluster.Node{Name: name, Kind: cluster.Manager}, Online: name != w.offline}
		if n.Online {
			n.Report = cluster.Report{State: cluster.Standby, Streaming: name != w.active && name != w.broken,
				Files: cluster.FilesReport{At: w.now, Complete: cluster.Yes}, Vitals: cluster.Vitals{At: w.now, HasConsul: !s.IsStale()}}
		}
		if name == "a" && w.report != nil {
			w.report(&n.Report)
		}
		if name == "b" { // it lists what a lists, and has no trouble with that
			for _, c := range s.Nodes[0].Report.Checks {
				n.Report.Checks = append(n.Report.Checks, cluster.AppCheck{Name: c.Name, Alarm: c.Alarm})
			}
			for _, c := range s.Nodes[0].Report.Config {
				n.Report.Config = append(n.Report.Config, cluster.ConfigStatus{Path: c.Path, Revision: cluster.ConfigRevision{ID: "1"}})
			}
			n.Report.Mode, n.Report.Vitals.TookOverIn = w.mode, w.local.TookOverIn
			if w.own != nil {
				w.own(&n.Report)
			}
		}
		s.Nodes, s.View.Nodes[name] = append(s.Nodes, n), n.Node
	}
	if w.change != nil {
		w.change(&s)
	}
	return s
}

// step lets a second pass.
func (w *world) step() {
	w.now = w.now.Add(time.Second)
	s := w.snapshot()
	w.tracker.Observe(s)
	in := Input{Snapshot: s, Tracker: &w.tracker, Changes: w.changes, Channels: []string{"mail"}, Repeat: time.Hour}
	if w.local.AdvanceLocal(in); !s.IsStale() {
		w.ledger.Advance(in)
	}
}

// run lets time pass, and returns the messages that were sent.
func (w *world) run(d time.Duration) (sent []Message) {
	for range d / time.Second {
		w.step()
		for _, l := range []*Ledger{&w.ledger, &w.local} {
			for i, ok := l.Next("mail"); ok; i, ok = l.Next("mail") {
				sent = append(sent, l.Message(i, w.snapshot(), w.changes))
				l.Sent(i.ID, "mail")
			}
		}
	}
	return sent
}

// expect compares messages with the names of their notices. A reminder has none.
func expect(t *testing.T, sent []Message, want ...string) {
	t.Helper()
	var got []string
	for _, m := range sent {
		var names []string
		for _, n := range m.Events {
			names = append(names, n.Name)
		}
		got = append(got, strings.Join(names, "+"))
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestShortTroubleRaisesNoAlarm(t *testing.T) {
	w := newWorld()
	for range 10 {
		w.offline = "b"
		expect(t, w.run(4*time.Second))
		w.offline = ""
		expect(t, w.run(time.Second))
	}
}

// A node's other problems are unknown while it does not answer, so their time starts again.
func TestANodeThatMissesPollsHidesNoProblem(t *testing.T) {
	w := newWorld()
	w.own = func(r *cluster.Report) { r.Files.Problem = "no space left" }
	var sent []Message
	for range 10 {
		sent = append(sent, w.run(10*time.Second)...)
		w.offline = "b"
		sent = append(sent, w.run(2*time.Second)...)
		w.offline = ""
	}
	expect(t, sent, "RaiseAlarm")
}

func TestASilentMonitorClearsNoAlarm(t *testing.T) {
	w := newWorld()
	w.report = func(r *cluster.Report) { r.Vitals.Jobs.Problem = "job-runner does not work" }
	expect(t, w.run(time.Minute), RaiseAlarm)
	w.report = func(r *cluster.Report) { r.Vitals = cluster.Vitals{} }
	expect(t, w.run(time.Minute), RaiseAlarm) // for the monitor
}

func TestFailoverIsOneMessageAndRepeatsWhileUnprotected(t *testing.T) {
	w := newWorld()
	w.offline, w.unsynced, w.active, w.epoch = "a", true, "b", 2
	w.changes = []history.Change{{Epoch: 2, From: "a", Winner: "b", Why: "a lost the lock"}}
	sent := w.run(3 * time.Second)
	expect(t, sent, "Failover+StandbyOffline+RaiseAlarm")
	for _, want := range []string{"CRITICAL: b has taken over from a (and 2 more)", "a lost the lock", "Bring a standby back"} {
		if text := sent[0].Subject() + sent[0].Text(time.UTC); !strings.Contains(text, want) {
			t.Errorf("the message lacks %q:\n%s", want, text)
		}
	}
	expect(t, w.run(2*time.Hour+time.Minute), "", "")
	w.offline, w.unsynced = "", false
	expect(t, w.run(3*time.Hour), "ClearAlarm+ClearAlarm")
}

func TestTheSubjectNamesTheGravestEvent(t *testing.T) {
	cleared := Notice{Name: ClearAlarm, Severity: health.Info, Text: "cleared: no node is active"}
	warning := Notice{Name: RaiseAlarm, Severity: health.Warning, Text: "a disk is filling"}
	critical := Notice{Name: RaiseAlarm, Severity: health.Critical, Text: "no standby is left"}
	failover := Notice{Name: Failover, Severity: health.Warning, Text: "b has taken over"}
	for want, notices := range map[string][]Notice{
		"CRITICAL: no standby is left (and 1 more)": {cleared, critical},
		"CRITICAL: no standby is left (and 2 more)": {warning, critical, cleared},
		"CRITICAL: b has taken over (and 2 more)":   {cleared, failover, critical},
		"INFO: cleared: no node is active":          {cleared},
	} {
		if got := new(Ledger).Message(Incident{Notices: notices}, health.Snapshot{}, nil).Subject(); got != "[understudy] "+want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestSlowFailoverIsOneMessageToo(t *testing.T) {
	w := newWorld()
	w.offline, w.active = "a", ""
	expect(t, w.run(8*time.Second))
	w.active, w.epoch = "b", 2
	expect(t, w.run(time.Minute), "Failover+StandbyOffline")
}

func TestStandbyThatBreaksAndThenDies(t *testing.T) {
	w := newWorld()
	w.broken = "b"
	expect(t, w.run(time.Minute), "RaiseAlarm")
	w.offline = "b"
	expect(t, w.run(time.Minute), "StandbyOffline")
	w.offline = ""
	expect(t, w.run(time.Minute)) // it is not back until it streams
	w.broken = ""
	sent := w.run(time.Minute)
	if expect(t, sent, "ClearAlarm+ClearAlarm"); t.Failed() {
		return
	}
	if e := sent[0].Events; e[0].Alarm.Kind != health.Offline || e[1].Alarm.Kind != health.Replication {
		t.Errorf("cleared %s and %s", e[0].Alarm.Kind, e[1].Alarm.Kind)
	}
	w.offline = "b"
	expect(t, w.run(time.Minute), "StandbyOffline")
	w.offline = ""
	expect(t, w.run(time.Minute), "ClearAlarm")
}

func TestHandOverIsAManualSwitch(t *testing.T) {
	w := newWorld()
	w.active, w.epoch = "b", 2
	w.step()
	w.changes = []history.Change{{Epoch: 2, From: "a", Winner: "b", Manual: true}} // the events come later than the view
	expect(t, w.run(time.Minute), "ManualSwitch")
}

func TestMinorityIsToldWithoutConsul(t *testing.T) {
	w := newWorld()
	w.cutOff, w.offline = "1 of 2 voters answer", "a"
	expect(t, w.run(time.Minute), "RaiseAlarm")
	w.cutOff, w.offline = "", ""
	expect(t, w.run(time.Minute), "ClearAlarm")
}

func TestChannelThatFailsLosesOnlyOldIncidents(t *testing.T) {
	w := newWorld()
	for range 3 * maxIncidents {
		w.epoch++
		for range 3 {
			w.step()
		}
	}
	if sent := w.run(time.Second); len(sent) != maxIncidents || sent[maxIncidents-1].Events[0].Epoch != w.epoch {
		t.Errorf("%d incidents were kept, want the newest %d", len(sent), maxIncidents)
	}
}

// The sender dies at random points: before it stores the ledger, before it sends, and before it
// records that it has sent. Every change of the active node is sent, in order, with one ID.
func TestNoChangeIsLostWhenTheSenderDies(t *testing.T) {
	for seed := range uint64(100) {
		dice, w := rand.New(rand.NewPCG(seed, 0)), newWorld()
		var first []cluster.Epoch
		ids := map[cluster.Epoch]string{}
		for second := range 120 {
			dies := func() bool { return second < 100 && dice.IntN(3) == 0 }
			if second < 100 && dice.IntN(4) == 0 {
				w.epoch, w.active = w.epoch+1, map[string]string{"a": "b", "b": "a"}[w.active]
				w.changes = append(w.changes, history.Change{Epoch: w.epoch, Winner: w.active})
			}
			stored, _ := json.Marshal(w.ledger)
			if w.step(); dies() {
				w.tracker, w.ledger = Tracker{}, Ledger{}
				_ = json.Unmarshal(stored, &w.ledger)
				continue
			}
			for i, ok := w.ledger.Next("mail"); ok && !dies(); i, ok = w.ledger.Next("mail") {
				for _, n := range i.Notices {
					if id, known := ids[n.Epoch]; !known {
						first, ids[n.Epoch] = append(first, n.Epoch), n.ID
					} else if id != n.ID {
						t.Fatalf("seed %d: epoch %d has two IDs", seed, n.Epoch)
					}
				}
				if !dies() {
					w.ledger.Sent(i.ID, "mail")
				}
			}
		}
		if len(first) != int(w.epoch)-1 || !slices.IsSorted(first) {
			t.Fatalf("seed %d: sent the epochs %v, want 2 to %d", seed, first, w.epoch)
		}
	}
}

func TestSender(t *testing.T) {
	for name, c := range map[string]struct {
		change func(s *health.Snapshot, a, b *cluster.Vitals)
		want   string
	}{
		"the active node":     {func(*health.Snapshot, *cluster.Vitals, *cluster.Vitals) {}, "a"},
		"its monitor is down": {func(_ *health.Snapshot, a, _ *cluster.Vitals) { *a = cluster.Vitals{} }, "b"},
		"it holds the lock, and only this node cannot reach it": {func(s *health.Snapshot, a, _ *cluster.Vitals) {
			s.Nodes[0].Online, *a = false, cluster.Vitals{}
		}, "a"},
		"it holds the lock, and cannot reach itself": {func(s *health.Snapshot, a, _ *cluster.Vitals) {
			s.Self, s.Nodes[0].Online, *a = "a", false, cluster.Vitals{}
		}, "a"},
		"it has no Consul":      {func(_ *health.Snapshot, a, _ *cluster.Vitals) { a.HasConsul = false }, "b"},
		"only b has a channel":  {func(_ *health.Snapshot, _, b *cluster.Vitals) { b.Channels = []string{"mail"} }, "b"},
		"no monitor is visible": {func(_ *health.Snapshot, a, b *cluster.Vitals) { *a, *b = cluster.Vitals{}, cluster.Vitals{} }, "b"},
		"only a witness has Consul, and so has no such alarm": {func(s *health.Snapshot, _, b *cluster.Vitals) {
			s.NoConsul, s.Nodes[0].Kind, b.HasConsul = "it stores no change", cluster.Witness, false
		}, "b"},
		"a witness with channels, in the majority": {func(s *health.Snapshot, _, b *cluster.Vitals) {
			s.Nodes[1].Kind, b.Channels = cluster.Witness, []string{"mail"}
		}, "a"},
	} {
		s := newWorld().snapshot()
		c.change(&s, &s.Nodes[0].Report.Vitals, &s.Nodes[1].Report.Vitals)
		if got := Sender(s); got != c.want {
			t.Errorf("%s: %s sends, want %s", name, got, c.want)
		}
	}
}

// The managers' Consul runs, but their daemons do not. One of the other members sends the alarm.
func TestWitnessReportsThatNoNodeIsActive(t *testing.T) {
	for name, c := range map[string]struct {
		self, silent string
		want         int
	}{
		"no manager reports":            {"w", "ab", 1},
		"another member sends":          {"x", "ab", 0},
		"a manager sends":               {"w", "a", 0},
		"a manager has Consul's ledger": {"a", "ab", 0},
	} {
		w := newWorld()
		w.active = ""
		for range 60 {
			w.now = w.now.Add(time.Second)
			s := w.snapshot()
			s.Self = c.self
			for _, name := range []string{"w", "x"} {
				s.Nodes = append(s.Nodes, health.Node{Node: cluster.Node{Name: name, Kind: cluster.Witness}, Online: true, Report: s.Nodes[1].Report})
			}
			for i := range c.silent {
				s.Nodes[i].Online, s.Nodes[i].Report = false, cluster.Report{}
			}
			w.tracker.Observe(s)
			w.local.AdvanceLocal(Input{Snapshot: s, Tracker: &w.tracker, Channels: []string{"mail"}, Repeat: time.Hour})
		}
		if got := len(w.local.Outbox); got != c.want {
			t.Errorf("%s: %d messages, want %d", name, got, c.want)
		}
		w.active = "a"
		if w.run(time.Minute); len(w.local.Raised) > 0 {
			t.Errorf("%s: %v is not cleared", name, w.local.Raised)
		}
	}
}

// runWithMissedPolls lets a minute pass in which Consul misses a poll every 10 s.
func (w *world) runWithMissedPolls() (sent []Message) {
	for range 6 {
		sent = append(sent, w.run(8*time.Second)...)
		w.noConsul = "timeout"
		sent = append(sent, w.run(2*time.Second)...)
		w.noConsul = ""
	}
	return sent
}

func TestMissedPollsDoNotHideThatNoNodeIsActive(t *testing.T) {
	w := newWorld()
	w.active = ""
	sent := w.runWithMissedPolls()
	if expect(t, sent, RaiseAlarm); len(sent) > 0 && sent[0].Summary != "no node is active" {
		t.Errorf("got %q", sent[0].Summary)
	}
}

func TestANodeThatServesWithoutConsulIsActive(t *testing.T) {
	w := newWorld()
	w.active, w.report = "", func(r *cluster.Report) { r.Mode = cluster.MajorityMode }
	expect(t, w.runWithMissedPolls())
}

// No node is active shortly before the outage, during it, and shortly after it.
func TestAnOutageOfConsulIsOneAlarm(t *testing.T) {
	for outage, want := range map[time.Duration]int{12 * time.Second: 0, time.Minute: 1} {
		w := newWorld()
		w.active, w.offline = "", "a"
		sent := w.run(4 * time.Second)
		w.noConsul = "no leader"
		sent = append(sent, w.run(outage)...)
		w.noConsul, w.offline = "", ""
		sent = append(sent, w.run(4*time.Second)...)
		w.active = "a"
		expect(t, append(sent, w.run(time.Minute)...), []string{RaiseAlarm, ClearAlarm}[:2*want]...)
	}
}
