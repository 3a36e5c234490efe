package election

import (
	"testing"
	"time"
)

// Each case describes the preferred primary minute by minute: E means elected, R ready to take
// over, and a dot not ready. A hand-over succeeds when it is due, unless the case sets fails.
func TestFailback(t *testing.T) {
	const delay = time.Minute
	for _, c := range []struct {
		name  string
		life  string
		fails bool
		due   int // the minute in which it is first due again; -1: never
	}{
		{"it comes back after a minute", "EEEEEEEEEEEE...RRR", false, 16},
		{"never ready", "EEEEEEEEEEEE.......", false, -1},
		{"a break restarts the wait", "EEEEEEEEEEEE.R.R.RR", false, 18},
		{"it did not stay for ten minutes", "EEEEE..RRRR", false, 9},
		{"a node that has just started has no failures", "RR", false, 1},
		{"a hand-over that fails doubles the wait", "EEEEEEEEEEEE.RRRRRRR", true, 14},
	} {
		var f Failback
		due := []int{}
		now := time.Unix(1e9, 0)
		for minute, s := range c.life {
			var d bool
			if f, d = f.Next(now.Add(time.Duration(minute)*time.Minute), s == 'E', s == 'R', delay); !d {
				continue
			}
			due = append(due, minute)
			if !c.fails {
				break
			}
			f = f.Failed()
		}
		switch {
		case c.due < 0 && len(due) > 0, c.due >= 0 && (len(due) == 0 || due[0] != c.due):
			t.Errorf("%s: due in minutes %v, want %d", c.name, due, c.due)
		case c.fails && (len(due) != 2 || due[1] != due[0]+1+2):
			t.Errorf("%s: due in minutes %v", c.name, due)
		}
	}
}

// A node that dies as soon as it is active waits twice as long each time, up to 64 times the delay.
// One long term resets the back-off.
func TestFailbackNeverFlaps(t *testing.T) {
	const delay = time.Minute
	var f Failback
	now := time.Unix(1e9, 0)
	step := func(elected, ready bool) bool {
		now = now.Add(time.Second)
		var due bool
		f, due = f.Next(now, elected, ready, delay)
		return due
	}
	comesBack := func() time.Duration {
		step(true, false)
		step(false, false)
		began := now
		for !step(false, true) {
		}
		return now.Sub(began)
	}
	for round := 1; round <= 10; round++ {
		want := delay << min(round, 6)
		if took := comesBack(); took < want || took > want+2*time.Second {
			t.Errorf("round %d: back after %s, want %s", round, took, want)
		}
	}
	failures := f.Failures
	f = f.Elected(now) // and replaced before the next observation
	if step(false, true) || f.Failures != failures+1 {
		t.Errorf("after a short term: %+v", f)
	}
	step(true, false)
	now = now.Add(10 * delay)
	step(false, false)
	if f.Failures != 0 {
		t.Errorf("after a long term: %+v", f)
	}
}
