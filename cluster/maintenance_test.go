package cluster

import (
	"testing"
	"time"
)

func TestMaintenance(t *testing.T) {
	var m *Maintenance
	at := time.Unix(1, 0)
	for _, step := range []struct {
		on         bool
		unit, want string
		refused    bool
	}{
		{false, "web", "maintenance is off", false},
		{true, "worker", "maintenance is on for worker", false},
		{true, "web", "maintenance is on for web, worker", false},
		{true, "web", "maintenance is on for web, worker", false},
		{false, "worker", "maintenance is on for web", false},
		{false, "web", "maintenance is off", false},
		{true, "web", "maintenance is on for web", false},
		{true, "", "maintenance is on for all units", false},
		{true, "web", "maintenance is on for all units", false},
		{false, "web", "maintenance is on for all units", true},
		{false, "", "maintenance is off", false},
	} {
		var err error
		if step.on {
			m = m.With(step.unit, "alpha", at)
		} else {
			m, err = m.Without(step.unit)
		}
		if m.String() != step.want || (err != nil) != step.refused || m.Covers(step.unit) != (step.on || step.refused) {
			t.Errorf("%+v: got %q, %v", step, m, err)
		}
	}
}
