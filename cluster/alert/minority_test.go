package alert

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
)

// cut cuts b off from a. Until the heal, b has the given mode.
func (w *world) cut(mode cluster.Mode) {
	w.cutOff, w.offline, w.mode = "1 of 2 voters answer", "a", mode
}

func (w *world) heal() { w.cutOff, w.offline, w.mode = "", "", cluster.Closed }

// expectHooks compares messages with the calls of a hook.
func expectHooks(t *testing.T, sent []Message, want ...string) {
	t.Helper()
	var got []string
	for _, m := range sent {
		for _, n := range m.Events {
			call := fmt.Sprintf("%s %s %s", n.Name, n.Active, n.Standby)
			if n.Alarm != nil {
				call = fmt.Sprintf("%s %s %s", n.Name, n.Active, n.Alarm.Kind)
			} else if n.Minority {
				call += " minority"
			}
			got = append(got, call)
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestTheSurvivorOfTwoSendsAFailover(t *testing.T) {
	for name, c := range map[string]struct {
		active string
		epoch  cluster.Epoch
		want   string
	}{
		"it stays active":                    {"b", 2, "Failover b b"},
		"the other node is elected":          {"a", 2, "Failover a b"},
		"the other node continues its epoch": {"a", 1, "Failover a b"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld()
			w.changes = []history.Change{{Epoch: 1, Winner: "a", Manual: true}} // it explains none of these
			w.cut(cluster.Closed)
			expectHooks(t, w.run(time.Minute), "RaiseAlarm  cut-off")
			w.cut(cluster.AtRiskMode)
			expectHooks(t, w.run(time.Minute), "Failover b a minority", "RaiseAlarm b cut-off")
			w.heal()
			expectHooks(t, w.run(4*time.Second)) // Consul still has the lock of a, which does not serve
			w.active, w.epoch = c.active, c.epoch
			w.report = func(r *cluster.Report) {
				if c.active == "a" {
					r.Mode, r.Epoch = cluster.MajorityMode, c.epoch
				}
			}
			expectHooks(t, w.run(time.Minute), c.want, "ClearAlarm "+c.active+" cut-off")
			w.active, w.epoch, w.report = "b", 3, nil
			expectHooks(t, w.run(time.Minute), "Failover b "+c.active)
		})
	}
}

func TestAMinoritySendsNoFailover(t *testing.T) {
	for name, prepare := range map[string]func(*world){
		"if a majority may serve": func(w *world) { w.witness = true },
		"if its node was active":  func(w *world) { w.active, w.epoch = "b", 2 },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld()
			prepare(w)
			w.run(time.Minute)
			w.cut(cluster.AtRiskMode)
			expectHooks(t, w.run(time.Minute), "RaiseAlarm b cut-off")
		})
	}
}

func TestAMinoritySendsWhetherItServes(t *testing.T) {
	w := newWorld()
	w.cut(cluster.AtRiskMode)
	w.run(time.Minute)
	for outage, want := range map[time.Duration][]string{
		2 * time.Second: nil,
		4 * time.Second: {"RaiseAlarm  cut-off", "RaiseAlarm b cut-off"},
		time.Minute:     {"RaiseAlarm  cut-off", "RaiseAlarm b cut-off"},
	} {
		w.cut(cluster.Closed)
		sent := w.run(outage)
		w.cut(cluster.AtRiskMode)
		expectHooks(t, append(sent, w.run(time.Minute)...), want...)
	}
}

func TestAMinorityDoesNotClaimThatNoNodeIsActive(t *testing.T) {
	w := newWorld()
	w.cut(cluster.Closed)
	text := w.run(time.Minute)[0].Text(time.UTC)
	if strings.Contains(text, "No node is active") || !strings.Contains(text, "b finds no active node. Another partition may have one.") {
		t.Errorf("the mail says:\n%s", text)
	}
}

func TestAMinoritySendsItsOwnTrouble(t *testing.T) {
	for kind, trouble := range map[string]func(*cluster.Report){
		"disk":        func(r *cluster.Report) { r.Vitals.Disks = []cluster.Disk{{Path: "/", Size: 1 << 40}} },
		"certificate": func(r *cluster.Report) { r.Vitals.CertExpires = r.Vitals.At },
		"address":     func(r *cluster.Report) { r.Address.Address = "10.0.0.50/24" },
		"application": func(r *cluster.Report) { failChecks(r, []string{"login"}) },
	} {
		t.Run(kind, func(t *testing.T) {
			w := newWorld()
			w.cut(cluster.AtRiskMode)
			w.run(time.Minute)
			w.own = trouble
			expectHooks(t, w.run(time.Minute), "RaiseAlarm b "+kind)
			w.own = nil
			expectHooks(t, w.run(time.Minute), "ClearAlarm b "+kind)

			// Trouble that outlasts the partition passes to the cluster's ledger.
			w.own = trouble
			w.run(time.Minute)
			w.heal()
			w.active, w.epoch = "b", 2
			w.run(5 * time.Minute)
			if len(w.local.Raised) > 0 || w.ledger.Raised[kind+"/b"].Node != "b" {
				t.Errorf("the node has %v, and the cluster %v", w.local.Raised, w.ledger.Raised)
			}
		})
	}
}

// A check does not fail while its unit is down, and only Consul knows that it is.
func TestAStoppedUnitClearsNoAlarmInAMinority(t *testing.T) {
	w := newWorld()
	w.cut(cluster.AtRiskMode)
	w.own = func(r *cluster.Report) { failChecks(r, []string{"login"}) }
	w.run(time.Minute)
	w.own = func(r *cluster.Report) { r.Checks = cluster.AppChecks{{Name: "login", Status: cluster.AppStarting}} }
	expectHooks(t, w.run(time.Minute))
}

// The partition also hides the webhook. A retry after the heal would follow the cluster's Failover,
// and name a standby as the active node.
func TestAnUnsentFailoverEndsWithTheMinority(t *testing.T) {
	w := newWorld()
	w.cut(cluster.AtRiskMode)
	for range 60 {
		w.step()
	}
	w.heal()
	w.active, w.epoch = "a", 2
	w.report = func(r *cluster.Report) { r.Mode, r.Epoch = cluster.MajorityMode, 2 }
	for _, m := range w.run(time.Minute) {
		for _, n := range m.Events {
			if n.Name == Failover && n.Active != "a" {
				t.Errorf("sent after the heal: %s", n.Text)
			}
		}
	}
}

func TestOnlyAManagerCanHaveTakenOver(t *testing.T) {
	for kind, want := range map[cluster.Kind]string{cluster.Manager: "x", cluster.Runner: "a", cluster.Witness: "a"} {
		w := newWorld()
		w.active, w.epoch = "b", 2
		s, x := w.snapshot(), health.Node{Node: cluster.Node{Name: "x", Kind: kind}, Online: true}
		x.Report.Vitals.TookOverIn = 1
		s.Nodes = append(s.Nodes, x)
		w.ledger.Advance(Input{Snapshot: s, Tracker: &w.tracker, Channels: []string{"mail"}})
		expectHooks(t, []Message{{Events: w.ledger.Outbox[0].Notices}}, "Failover b "+want)
	}
}

// A runner that was taken over can stop the cluster and Consul. It must not keep that a secret by
// reporting channels through which it sends nothing.
func TestARunnerCannotSilenceAnOutage(t *testing.T) {
	for _, kind := range []health.Kind{health.NoConsul, health.CutOff} {
		w := newWorld()
		w.offline, w.noConsul = "a", "connection refused"
		if kind == health.CutOff {
			w.cut(cluster.Closed)
		}
		w.own = func(r *cluster.Report) { r.Vitals.Channels = []string{"mail"} }
		for range 300 {
			w.now = w.now.Add(time.Second)
			s := w.snapshot()
			runner := health.Node{Node: cluster.Node{Name: "app", Kind: cluster.Runner}, Online: true, Report: s.Node("b").Report}
			s.Nodes = slices.Insert(s.Nodes, 1, runner)
			w.tracker.Observe(s)
			w.local.AdvanceLocal(Input{Snapshot: s, Tracker: &w.tracker, Channels: []string{"mail"}, Repeat: time.Hour})
		}
		if got := w.local.Alarms(); len(got) != 1 || got[0].Kind != kind {
			t.Errorf("the manager has raised %v, want %s", got, kind)
		}
	}
}
