package backups

import (
	"strings"
	"testing"
	"time"
)

func TestClockWasAhead(t *testing.T) {
	future := noon.AddDate(0, 0, 30)
	for name, c := range map[string]struct {
		since, gap time.Time
		run        Run
	}{
		"a success":     {minute(-1), time.Time{}, Run{Succeeded: future}},
		"a failure":     {minute(-1), time.Time{}, Run{Ended: future, Error: "x"}},
		"backup create": {future, time.Time{}, Run{Succeeded: noon.AddDate(0, 0, -2)}},
		"a gap":         {noon.AddDate(0, 0, -3), future, Run{Succeeded: noon.AddDate(0, 0, -2)}},
	} {
		s := State{Since: c.since, Archive: Archive{Gap: c.gap}, Runs: map[Task]Run{Database: c.run}}
		if !s.IsDue(Database, nil, noon) || s.problem(Database, noon) == "" {
			t.Errorf("after %s in the future: due is %t, and the problem %q", name, s.IsDue(Database, nil, noon), s.problem(Database, noon))
		}
	}
}

// Two nodes whose clocks disagree must not take turns without a pause.
func TestClockIsStillAhead(t *testing.T) {
	s, v := trio()
	future := noon.AddDate(0, 0, 30)
	s.Note("c", s.Nodes["c"], v, future)
	s.Change(Files, func(r *Run) { r.Node, r.Succeeded = "c", future })
	if problem := s.problem(Files, noon); s.IsDue(Files, nil, noon) || !strings.Contains(problem, "in the future") {
		t.Errorf("the task is due, or its problem is %q", problem)
	}
	if s.Note("c", s.Nodes["c"], v, noon); !s.IsDue(Files, nil, noon) {
		t.Error("the task is not due when the clock is right again")
	}
}

// b claims a task while its clock is ahead. It loses the task only if its heartbeats stop.
func TestHeartbeatInTheFuture(t *testing.T) {
	for _, skew := range []time.Duration{0, 30 * time.Second, 24 * time.Hour} {
		for _, isAlive := range []bool{true, false} {
			withHeartbeat := func(at time.Time) State {
				s, v := trio()
				s.Note("b", s.Nodes["b"], v, at)
				s.Change(Files, func(r *Run) { r.Node, r.Seen = "b", at })
				return s
			}
			_, v := trio()
			earlier, s := withHeartbeat(noon.Add(skew)), withHeartbeat(noon.Add(skew))
			now := noon.Add(SilentAfter)
			if isAlive {
				s = withHeartbeat(now.Add(skew))
			}
			s.EndSilent(earlier, now)
			s.Note("c", s.Nodes["c"], v, now)
			if s.Nodes["b"].IsAlive(now) != isAlive || s.Claim(Files, "c", v, now) == isAlive {
				t.Errorf("b is %s ahead, and alive is %t: got %+v and %+v", skew, isAlive, s.Nodes["b"], s.Runs[Files])
			}
		}
	}
}

// A differential backup would build on the misdated one and succeed, while nothing expires.
func TestFullBackupInTheFutureIsNoBase(t *testing.T) {
	_, v := trio()
	recent, misdated := BaseBackup{Full: true, Began: minute(-60)}, BaseBackup{Full: true, Began: noon.AddDate(1, 0, 0)}
	if NeedsFull([]BaseBackup{recent}, Run{}, State{}, v, noon) {
		t.Error("a recent full backup does not count")
	}
	if !NeedsFull([]BaseBackup{recent, misdated}, Run{}, State{}, v, noon) {
		t.Error("the next backup builds on the misdated one")
	}
}
