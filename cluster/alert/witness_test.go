package alert

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

// Only a manager's monitor sends the cluster's alerts. Without any, later trouble goes untold.
func TestWitnessReportsThatNoManagerHasAMonitor(t *testing.T) {
	w := newWorld()
	// run returns what the witness sends while the monitors of some managers are down.
	run := func(down, seconds int) (sent []Message) {
		for range seconds {
			w.now = w.now.Add(time.Second)
			s := w.snapshot()
			s.Self = "w"
			s.Nodes = append(s.Nodes, health.Node{Node: cluster.Node{Name: "w", Kind: cluster.Witness}, Online: true, Report: s.Nodes[1].Report})
			for i := range down {
				s.Nodes[i].Report.Vitals = cluster.Vitals{}
			}
			w.tracker.Observe(s)
			w.local.AdvanceLocal(Input{Snapshot: s, Tracker: &w.tracker, Channels: []string{"mail"}, Repeat: time.Hour})
			if i, ok := w.local.Next("mail"); ok {
				sent = append(sent, w.local.Message(i, s, nil))
				w.local.Sent(i.ID, "mail")
			}
		}
		return sent
	}
	expect(t, run(1, 300))
	expect(t, run(0, 300))
	expect(t, run(2, 300), "RaiseAlarm+RaiseAlarm")
	expect(t, run(1, 300), "ClearAlarm")
	expect(t, run(0, 300), "ClearAlarm")

	// A short restart of the monitors is no news, even while a manager has another alarm of that kind.
	w.report = func(r *cluster.Report) { r.Vitals.Disabled = []string{"understudy-consul.service"} }
	expect(t, run(0, 300))
	expect(t, run(2, 3))
	expect(t, run(0, 300))
	// That other alarm is the managers' business again when their monitors are back.
	expect(t, run(2, 300), "RaiseAlarm+RaiseAlarm")
	expect(t, run(0, 300), "ClearAlarm+ClearAlarm")
}
