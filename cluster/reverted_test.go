package cluster

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestIsRevertedPrimary(t *testing.T) {
	floor := wal.Position{Timeline: 2, LSN: 100}
	for _, c := range []struct {
		name    string
		primary Tri
		at      wal.Position
		want    bool
	}{
		{"below the floor", Yes, wal.Position{Timeline: 2, LSN: 99}, true},
		{"at the floor", Yes, floor, false},
		{"a forced promotion on a later timeline", Yes, wal.Position{Timeline: 3, LSN: 99}, false},
		{"a standby that lags", No, wal.Position{Timeline: 2, LSN: 99}, false},
		{"the position is unknown", Yes, wal.Position{}, false},
	} {
		if got := IsRevertedPrimary(Database{Primary: c.primary, Position: c.at}, floor); got != c.want {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}

// The positions come from a real server that took commits during pg_switch_wal.
func TestWALSwitchDoesNotLookLikeARevert(t *testing.T) {
	const segmentEnd = 0x6000000
	set := SyncSet{Members: []string{"b"}, K: 1}
	db := Database{
		Primary: Yes, Position: wal.Position{Timeline: 2, LSN: 0x5470000},
		Standbys: []Downstream{{Name: "b", Flushed: 0x50A8000, Replayed: segmentEnd}},
	}
	if floor := (wal.Position{Timeline: 2, LSN: set.ReplayedByK(db)}); IsRevertedPrimary(db, floor) {
		t.Errorf("the floor %s fences the primary at %s", floor, db.Position)
	}
	db.Position.LSN = segmentEnd
	if got := set.ReplayedByK(db); got != segmentEnd {
		t.Errorf("after the switch, the floor is %s, want %s", got, db.Position.LSN)
	}
}

func TestLacksOwnWAL(t *testing.T) {
	history := wal.History{{Timeline: 2, LSN: 100}, {Timeline: 3, LSN: 200}}
	for _, c := range []struct {
		name   string
		opened []wal.Timeline
		end    wal.Position
		want   bool
	}{
		{"the cluster has more of its timeline", []wal.Timeline{2}, wal.Position{Timeline: 2, LSN: 99}, true},
		{"it ends at the fork", []wal.Timeline{2}, wal.Position{Timeline: 2, LSN: 100}, false},
		{"it has diverged", []wal.Timeline{2}, wal.Position{Timeline: 2, LSN: 150}, false},
		{"it lags on another node's timeline", []wal.Timeline{2}, wal.Position{Timeline: 3, LSN: 150}, false},
		{"it was never active", nil, wal.Position{Timeline: 2, LSN: 99}, false},
	} {
		if got := LacksOwnWAL(c.opened, c.end, history); got != c.want {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}

func TestCheckNotOlder(t *testing.T) {
	seen := View{Info: &Info{ID: "c"}, Elected: Assignment{Node: "a", Epoch: 2, At: time.Unix(100, 0)}, SyncIndex: 50}
	for name, c := range map[string]struct {
		change func(*View)
		older  bool
	}{
		"the same, in another time zone": {func(v *View) { v.Elected.At = v.Elected.At.UTC() }, false},
		"a later epoch":                  {func(v *View) { v.Elected = Assignment{Node: "b", Epoch: 3} }, false},
		"an earlier epoch":               {func(v *View) { v.Elected.Epoch = 1 }, true},
		"an earlier sync set":            {func(v *View) { v.SyncIndex = 40 }, true},
		"another winner":                 {func(v *View) { v.Elected.Node = "b" }, true},
		// The reverted winner lacks what it committed after the first election.
		"the same winner, elected again": {func(v *View) { v.Elected.At, v.SyncIndex = time.Unix(200, 0), 60 }, true},
	} {
		v := seen
		c.change(&v)
		if err := v.CheckNotOlder(seen); (err != nil) != c.older {
			t.Errorf("%s: got %v", name, err)
		}
	}
}
