package jobs

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestDecide(t *testing.T) {
	ended := time.Unix(1000, 0)
	retrying, resumable := Policy{Retries: 2, RetryDelay: time.Second}, Policy{Retries: 1, Resumable: true}
	for _, c := range []struct {
		policy   Policy
		outcomes []Outcome
		canceled bool
		want     Step
	}{
		{Policy{}, nil, false, Step{State: Waiting}},
		{Policy{}, nil, true, Step{State: Canceled}},
		{Policy{}, []Outcome{""}, true, Step{State: Running}}, // until its process is gone
		{Policy{}, []Outcome{Success}, true, Step{State: Succeeded}},
		{Policy{}, []Outcome{Failure}, false, Step{State: Failed}},
		{Policy{}, []Outcome{"what a runner has made up"}, false, Step{State: Failed}},
		{retrying, []Outcome{Failure}, false, Step{Waiting, ended.Add(time.Second)}},
		{retrying, []Outcome{Failure, Failure}, false, Step{Waiting, ended.Add(2 * time.Second)}},
		{retrying, []Outcome{Failure, Failure, Failure}, false, Step{State: Failed}},
		{retrying, []Outcome{Failure}, true, Step{State: Canceled}},
		{retrying, []Outcome{Interrupted}, false, Step{State: Failed}},
		{retrying, []Outcome{Refused}, false, Step{State: Failed}},
		{Policy{Retries: 99, RetryDelay: time.Minute}, slices.Repeat([]Outcome{Failure}, 90), false, Step{Waiting, ended.Add(time.Hour)}},
		{Policy{Retries: 2, RetryDelay: 6 * time.Hour}, []Outcome{Failure}, false, Step{Waiting, ended.Add(6 * time.Hour)}},
		{Policy{Retries: 2, RetryDelay: 6 * time.Hour}, []Outcome{Failure, Failure}, false, Step{Waiting, ended.Add(6 * time.Hour)}},
		{resumable, []Outcome{Interrupted}, false, Step{State: Waiting}},
		{resumable, []Outcome{Interrupted, Interrupted, Failure}, false, Step{Waiting, ended}},
		{resumable, []Outcome{Stopped}, false, Step{State: Canceled}},
		{resumable, slices.Repeat([]Outcome{Interrupted}, maxInterruptions), false, Step{State: Failed}},
	} {
		var attempts []Attempt
		for _, o := range c.outcomes {
			attempts = append(attempts, Attempt{Ended: ended, Result: Result{Outcome: o}})
		}
		if got := Decide(c.policy, attempts, c.canceled); got != c.want {
			t.Errorf("%+v: got %+v", c, got)
		}
	}
}

func TestPlace(t *testing.T) {
	runners := map[string]int{"r1": 2, "r2": 1, "r3": 1}
	got := []string{Place(OnActive, "a", runners), Place(OnRunner, "a", runners), Place(OnAny, "a", runners), Place(OnRunner, "a", nil), Place(OnAny, "a", nil)}
	if want := []string{"a", "r2", "r2", "", "a"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestDue(t *testing.T) {
	three := time.Date(2026, 12, 24, 3, 0, 0, 0, time.UTC)
	s, _ := cluster.ParseSchedule("0 3 * * *")
	for _, c := range []struct {
		late              time.Duration
		skip, passed, run bool
	}{
		{-time.Second, false, false, false},
		{0, true, true, true},
		{30 * time.Second, true, true, true}, // a failover
		{time.Hour, true, true, false},
		{time.Hour, false, true, true},
		{48 * time.Hour, true, true, true}, // two were missed, and one is due
	} {
		now := three.Add(c.late)
		if passed, run := Due(s, three.Add(-23*time.Hour), now, c.skip); passed != c.passed || run != c.run {
			t.Errorf("%+v: got %t, %t", c, passed, run)
		}
		if passed, _ := Due(s, now, now, c.skip); passed {
			t.Errorf("%+v: it is due twice", c)
		}
	}
}

// An interval counts from the last run, so it has no fixed times.
func TestDueAfterAnInterval(t *testing.T) {
	last := time.Date(2026, 12, 24, 3, 0, 0, 0, time.UTC)
	s, _ := cluster.ParseSchedule("@every 15m")
	for late, want := range map[time.Duration]bool{0: true, 30 * time.Second: true, time.Hour: false} {
		if passed, run := Due(s, last, last.Add(15*time.Minute+late), true); !passed || run != want {
			t.Errorf("%s late: got %t, %t", late, passed, run)
		}
	}
}

func TestClassify(t *testing.T) {
	for _, c := range []struct {
		reported                  Outcome
		resumable, onFormerActive bool
		want                      Outcome
	}{
		{Failure, true, true, Interrupted},
		{Failure, false, true, Failure}, // it keeps its retries
		{Failure, true, false, Failure},
		{Success, true, true, Success},
		{Stopped, true, true, Stopped},
		{"", true, true, ""}, // it still runs
	} {
		if got := Classify(c.reported, c.resumable, c.onFormerActive); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestMustWait(t *testing.T) {
	now, async := time.Unix(1000, 0), cluster.Info{Options: cluster.Options{"sync_mode": "async"}}
	for name, c := range map[string]struct {
		info                        cluster.Info
		leaseLeft, sinceFormerLease time.Duration
		want                        bool
	}{
		"just after a failover":      {cluster.Info{}, time.Second, 0, false},
		"the lease has ended":        {cluster.Info{}, 0, time.Hour, true},
		"async, in a runner's grace": {async, time.Second, Grace(cluster.Runner) - 1, true},
		"async, after that grace":    {async, time.Second, Grace(cluster.Runner), false},
		"maintenance of all units":   {cluster.Info{Maintenance: &cluster.Maintenance{}}, time.Second, time.Hour, true},
		"maintenance of one unit":    {cluster.Info{Maintenance: &cluster.Maintenance{Units: []string{"web"}}}, time.Second, time.Hour, false},
		"a restore":                  {cluster.Info{Restore: &cluster.Restore{}}, time.Second, time.Hour, true},
	} {
		if got := MustWait(cluster.View{Info: &c.info}, now, now.Add(c.leaseLeft), now.Add(-c.sinceFormerLease)); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

// The hand-over would interrupt the attempt. In a pause, the mark can outlast an aborted hand-over.
func TestMustWaitDuringAHandOver(t *testing.T) {
	now := time.Unix(1000, 0)
	for _, held := range []bool{true, false} {
		v := cluster.View{Leader: cluster.Leader{Held: held, HandingOver: true}}
		if got := MustWait(v, now, now.Add(time.Second), now.Add(-time.Hour)); got != held {
			t.Errorf("the lock is held: %t; got %t", held, got)
		}
	}
}

// A minority's database lacks the attempts that the majority has begun. They may still run.
func TestMustWaitAfterAMinorityHasWon(t *testing.T) {
	now, v := time.Unix(1000, 0), cluster.View{Elected: cluster.Assignment{Minority: &cluster.KeptMinority{}}}
	for since, want := range map[time.Duration]bool{Grace(cluster.Runner) - 1: true, Grace(cluster.Runner): false} {
		if got := MustWait(v, now, now.Add(time.Second), now.Add(-since)); got != want {
			t.Errorf("%s after the former lease: got %t", since, got)
		}
	}
}

// The next attempt creates these directories in /run, perhaps on the active node.
func TestProgressCannotUseUpInodes(t *testing.T) {
	deep := strings.Repeat("d/", 150)
	if err := (Progress{deep + "a": nil, deep + "b": nil}).Check(); err != nil {
		t.Error(err)
	}
	for _, p := range []Progress{{"a/" + deep + "a": nil, "b/" + deep + "b": nil}, {strings.Repeat("d/", 250_000) + "a": nil}} {
		if p.Check() == nil {
			t.Errorf("%d files in too many directories are accepted", len(p))
		}
	}
}
