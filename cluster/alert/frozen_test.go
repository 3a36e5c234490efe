package alert

import (
	"testing"
	"time"
)

// A monitor that thaws still has its old view and reports. Another one has raised alarms meanwhile.
func TestAThawedMonitorClearsNoAlarm(t *testing.T) {
	for name, c := range map[string]struct {
		failover bool
		pause    time.Duration // as the frozen host's clock has it
	}{
		"without a failover":           {pause: time.Minute},
		"with a clock that stood":      {failover: true},
		"with a failover, and a pause": {failover: true, pause: time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			frozen, other := newWorld(), newWorld()
			if other.unsynced = true; c.failover {
				other.active, other.epoch = "b", 2
			}
			other.run(time.Minute)
			if len(other.ledger.Raised) != 1 {
				t.Fatalf("the alarms are %v, want one", other.ledger.Raised)
			}

			frozen.ledger, frozen.now = other.ledger, frozen.now.Add(c.pause)
			expect(t, frozen.run(4*time.Second))
			frozen.active, frozen.epoch, frozen.unsynced = other.active, other.epoch, true
			expect(t, frozen.run(time.Minute))
			frozen.unsynced = false
			expect(t, frozen.run(time.Minute), ClearAlarm)
		})
	}
}
