package alert

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// The active node keeps serving without Consul. If it stops later, no-active cannot be raised.
func TestAnOutageWithoutConsulIsSent(t *testing.T) {
	w := newWorld()
	w.own = func(r *cluster.Report) { r.Vitals.Channels = []string{"mail"} } // so b remains the sender
	w.active, w.mode, w.noConsul = "b", cluster.MajorityMode, "no leader"
	expect(t, w.run(time.Minute), RaiseAlarm)
	w.mode = cluster.Closed
	expect(t, w.run(5*time.Second))
	w.mode = cluster.MajorityMode
	expect(t, w.run(time.Minute))

	w.mode = cluster.Closed
	sent := w.run(10 * time.Minute)
	expect(t, sent, RaiseAlarm)
	if len(sent) == 1 && !strings.Contains(sent[0].Summary, "no active node") {
		t.Errorf("got %q", sent[0].Summary)
	}
}
