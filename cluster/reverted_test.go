package cluster

import (
	"testing"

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
