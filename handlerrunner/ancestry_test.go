package handlerrunner

import (
	"context"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// A rebuilt data directory needs the WAL of a promotion that the active node does not know. It is
// rebuilt again.
func TestRebuiltFromAnUnknownTimeline(t *testing.T) {
	first, second, third := cluster.Origin{Timeline: 2, Epoch: 1}, cluster.Origin{Timeline: 3, Epoch: 2}, cluster.Origin{Timeline: 4, Epoch: 3}
	for name, c := range map[string]struct {
		own, active []cluster.Origin
		want        cluster.Tri
	}{
		"rebuilt from the active node":                                {[]cluster.Origin{first, third}, []cluster.Origin{first, third}, cluster.Unknown},
		"rebuilt from an ancestor":                                    {[]cluster.Origin{first, second}, []cluster.Origin{second, third}, cluster.Unknown},
		"rebuilt from a promotion that the active node does not know": {[]cluster.Origin{first, second}, []cluster.Origin{first, third}, cluster.Yes},
		"rebuilt from a promotion that every later election knows":    {nil, []cluster.Origin{third}, cluster.Unknown},
	} {
		h := newHandler(t, Options{Node: "b"})
		h.state.state.Origins = c.own
		o := cluster.Observation{Rebuilt: cluster.Yes}
		o.View.Leader = cluster.Leader{Node: "a", Epoch: 3, Ready: true, Held: true, Timeline: 4, Origins: c.active}
		if got := h.ancestry.hasDiverged(t.Context(), o, cluster.Database{}); got != c.want {
			t.Errorf("%s: diverged %v, want %v", name, got, c.want)
		}
	}
}

// The active node is on a timeline with the number that this node has used for a minority.
func TestMinorityTimelineCollides(t *testing.T) {
	h := newHandler(t, Options{Node: "b"})
	h.state.state.Minority = &cluster.Partition{Active: "b", Fork: wal.Position{Timeline: 2, LSN: 100}}
	var o cluster.Observation
	o.View.Leader = cluster.Leader{Node: "a", Epoch: 20, Ready: true, Held: true, Timeline: 32}
	db := cluster.Database{Running: cluster.Yes, Position: wal.Position{Timeline: 32, LSN: 200}}
	if got := h.ancestry.hasDiverged(t.Context(), o, db); got != cluster.Yes {
		t.Errorf("diverged %v, want yes", got)
	}
}

// firstTimeline is a database without history files.
type firstTimeline struct{ Postgres }

func (firstTimeline) History(context.Context, wal.Timeline) (wal.History, error) { return nil, nil }

// The winner was elected at 200 and has forked at 100. WAL that a standby has replayed is no torn
// record, also when its server has stopped since.
func TestReplayedWALIsNoTornRecord(t *testing.T) {
	o := cluster.Observation{State: cluster.Standby}
	o.View.Leader = cluster.Leader{Node: "a", Epoch: 2, Ready: true, Held: true, Timeline: 2}
	o.View.Elected = cluster.Assignment{Node: "a", Epoch: 2, Past: wal.History{{Timeline: 1, LSN: 200}}}
	for replayed, want := range map[wal.LSN]cluster.Tri{100: cluster.No, 150: cluster.Yes} {
		h := newHandler(t, Options{Node: "b", Postgres: firstTimeline{}})
		h.ancestry.active = activeTimeline{2, 2, wal.History{{Timeline: 1, LSN: 100}}}
		running := cluster.Database{Running: cluster.Yes, Position: wal.Position{Timeline: 1, LSN: 200}, Replayed: replayed}
		h.db.position, h.db.replayed = running.Position, replayed
		for _, db := range []cluster.Database{running, {Running: cluster.No}} {
			if got := h.ancestry.hasDiverged(t.Context(), o, db); got != want {
				t.Errorf("replayed to %s, running %v: diverged %v, want %v", replayed, db.Running, got, want)
			}
		}
	}
}

// A standby lacks WAL once it has not streamed for missingWALAfter.
func TestLacksWAL(t *testing.T) {
	o := cluster.Observation{Fresh: cluster.Yes, Running: cluster.Yes}
	o.View.Leader = cluster.Leader{Node: "a", Epoch: 3, Ready: true, Held: true}
	for name, c := range map[string]struct {
		streams func(tick int) bool
		missing string // the node that it does not reach
		want    cluster.Tri
	}{
		"it never streams":   {func(int) bool { return false }, "c", cluster.Yes},
		"its link is broken": {func(int) bool { return false }, "a", cluster.No},
		"it streams":         {func(int) bool { return true }, "", cluster.No},
		"it streams again":   {func(tick int) bool { return tick > 40 }, "", cluster.No},
	} {
		verdict := func() cluster.VerdictReport { return cluster.VerdictReport{Missing: []string{c.missing}} }
		h := newHandler(t, Options{Node: "b", Verdict: verdict})
		now, got := time.Unix(0, 0), cluster.Unknown
		for tick := range 2*int(missingWALAfter/time.Second) + 2 {
			got = h.follower.lacksWAL(now, o, cluster.Database{Running: cluster.Yes, Streaming: c.streams(tick)})
			now = now.Add(time.Second / 2)
		}
		if got != c.want {
			t.Errorf("%s: lacks WAL %v, want %v", name, got, c.want)
		}
	}
}

// Crash recovery appends to a timeline. A node records a minority before it promotes for it.
func TestOnlyATimelineOfItsOwnCountsAsWritten(t *testing.T) {
	s := savedState{Opened: []wal.Timeline{2}, MinorityTimeline: 9, Minority: &cluster.Partition{Active: "a", Fork: wal.Position{Timeline: 3}}}
	for last, want := range map[wal.Timeline]bool{2: true, 3: false, 5: false, 8: false, 9: true} {
		if got := s.wrote("a", last); got != want {
			t.Errorf("timeline %d: got %v", last, got)
		}
	}
}
