package alert

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

// failLongChecks makes 100 checks fail. JSON needs six bytes for most characters of their names.
func failLongChecks(r *cluster.Report, generation int) {
	for i := range 100 {
		name := fmt.Sprint(generation, "-", i, strings.Repeat("<", 400))
		r.Checks = append(r.Checks, cluster.AppCheck{Name: name, Status: cluster.AppFailing})
	}
}

// Consul refuses a ledger of over 512 KiB. No alert would be sent any more.
func TestOneNodeCannotFillTheLedger(t *testing.T) {
	w, seconds := newWorld(), 0
	w.own = func(r *cluster.Report) {
		failLongChecks(r, seconds/12)
		for i := range 100 {
			r.Vitals.KeptWrites = append(r.Vitals.KeptWrites, fmt.Sprint(seconds, "-", i, strings.Repeat("<", 100)))
		}
	}
	for ; seconds < 90; seconds++ { // the channel does not work
		if seconds == 5 {
			w.epoch++
		}
		w.step()
		if all, _ := json.Marshal(w.ledger); len(all) > 300<<10 {
			t.Fatalf("after %d s, the ledger has %d KiB", seconds, len(all)>>10)
		}
		if raised, _ := json.Marshal(w.ledger.Raised); len(raised) > 20<<10 {
			t.Fatalf("after %d s, the raised alarms have %d KiB", seconds, len(raised)>>10)
		}
	}
	var names []string
	for _, m := range w.run(time.Second) {
		if len(m.Events) == 0 {
			t.Error("an incident has become a reminder")
		}
		for _, n := range m.Events {
			names = append(names, n.Name)
		}
	}
	if !slices.Contains(names, Failover) {
		t.Errorf("the failover is not among %q", names)
	}
}

func TestCausesBeyondTheLimitAreNotSentAgain(t *testing.T) {
	w := newWorld()
	for generation := range 3 {
		w.report = func(r *cluster.Report) { failLongChecks(r, generation) }
		expect(t, w.run(20*time.Second), RaiseAlarm)
	}
	expect(t, w.run(20*time.Second))
}

// Each new cause is a new message, and the channel sends them more slowly than they come.
func TestOneNodeCannotDisplaceAFailoverFromASlowChannel(t *testing.T) {
	w, seconds := newWorld(), 0
	w.change = func(s *health.Snapshot) {
		r := health.Node{Node: cluster.Node{Name: "r", Kind: cluster.Runner}, Online: true}
		r.Report.Vitals.KeptWrites = []string{fmt.Sprint(seconds)}
		s.Nodes, s.View.Nodes["r"] = append(s.Nodes, r), r.Node
	}
	var sent []Message
	for ; seconds < 600; seconds++ {
		if seconds == 302 || seconds == 314 || seconds == 326 {
			w.epoch++
		}
		w.step()
		if i, ok := w.ledger.Next("mail"); ok && seconds%10 == 0 {
			sent = append(sent, w.ledger.Message(i, w.snapshot(), nil))
			w.ledger.Sent(i.ID, "mail")
		}
	}
	withoutFailover := func(m Message) bool {
		return !slices.ContainsFunc(m.Events, func(n Notice) bool { return n.Name == Failover })
	}
	if n := len(slices.DeleteFunc(append(sent, w.run(time.Second)...), withoutFailover)); n != 3 {
		t.Errorf("%d of 3 failovers were sent", n)
	}
}

// The last Failover tells a hook where to send clients, and the last ClearAlarm ends an alarm.
func TestAFullOutboxKeepsTheLastNoticeOfEachAlarm(t *testing.T) {
	offline := func(node string) Notice { return Notice{Alarm: &health.Alarm{Kind: health.Offline, Node: node}} }
	l := Ledger{Outbox: []Incident{
		{Notices: []Notice{{Name: Failover, Active: "b"}, offline("a")}},
		{Notices: []Notice{{Name: Failover, Active: "c"}}},
	}}
	for i := range maxIncidents - 1 {
		l.Outbox = append(l.Outbox, Incident{Notices: []Notice{offline(fmt.Sprint(i / 2))}})
	}
	now := time.Now()
	for i := range l.Outbox {
		l.Outbox[i].At, l.Outbox[i].Pending = now, []string{"mail"}
	}
	l.close(now)
	namesC := func(i Incident) bool { return i.Notices[0].Active == "c" }
	if len(l.Outbox) != maxIncidents || !slices.ContainsFunc(l.Outbox, namesC) {
		t.Errorf("%d incidents wait, and begin with %+v; want the failover to c among them", len(l.Outbox), l.Outbox[:2])
	}
}
