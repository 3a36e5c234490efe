package cluster

import (
	"testing"
	"time"
)

func TestProgress(t *testing.T) {
	t0 := time.Unix(1e9, 0)
	sees := func(l Leader) Observation {
		l.Node, l.Held = "a", true
		return Observation{Self: "b", Fresh: Yes, View: View{Leader: l, Elected: Assignment{Node: "a", Epoch: l.Epoch}}}
	}
	promoted, next := sees(Leader{Epoch: 2, Timeline: 3}), sees(Leader{Epoch: 3, Timeline: 4})
	begun := Progress{}.Observed(t0, promoted)
	third := begun.Attempted(t0).Attempted(t0).Attempted(t0)
	for _, c := range []struct {
		name       string
		progress   Progress
		after      time.Duration
		attempting bool
		want       bool
	}{
		{"no node has promoted", Progress{}.Observed(t0, sees(Leader{Epoch: 2})), 0, false, false},
		{"it may find out that it lacks WAL", begun, 29 * time.Second, false, true},
		{"it does nothing", begun, 31 * time.Second, false, false},
		{"to see the same node again is no progress", begun.Observed(t0.Add(time.Minute), promoted), time.Minute, false, false},
		{"it replays", begun.Advanced(t0.Add(time.Hour)), time.Hour, false, true},
		{"an earlier replay changes nothing", begun.Advanced(t0.Add(-time.Hour)), 0, false, true},
		{"a clone is silent for a while", begun.Attempted(t0), 9 * time.Minute, true, true},
		{"a clone hangs", begun.Attempted(t0), 11 * time.Minute, true, false},
		{"a clone takes days", begun.Attempted(t0).Advanced(t0.Add(50 * time.Hour)), 50 * time.Hour, true, true},
		{"the third attempt", third, 0, true, true},
		{"the fourth attempt", third.Attempted(t0), 0, true, false},
		{"a new epoch has new attempts", third.Observed(t0, next).Attempted(t0), 0, true, true},
	} {
		if got := c.progress.Continues(t0.Add(c.after), c.attempting, View{}.Options("b")); got != c.want {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}
