package alert

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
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
