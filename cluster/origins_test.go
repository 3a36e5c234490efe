package cluster

import (
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// A timeline's number does not identify it. The epoch that created it does.
func TestTimelineCollisions(t *testing.T) {
	first, second, third := Origin{Timeline: 2, Epoch: 1}, Origin{Timeline: 3, Epoch: 2}, Origin{Timeline: 3, Epoch: 3}
	for name, c := range map[string]struct {
		own    Origins
		tl     wal.Timeline
		active Origins
		want   bool
	}{
		"no aborted promotion":                     {nil, 3, Origins{third}, false},
		"the same origin":                          {Origins{first}, 2, Origins{first, third}, false},
		"an origin that the active node lacks":     {Origins{first, second}, 3, Origins{first, third}, true},
		"followed, but no WAL was received":        {Origins{first, second}, 2, Origins{first, third}, false},
		"an older one, far behind the active node": {Origins{{Timeline: 2, Epoch: 2}}, 2, Origins{first, third}, true},
	} {
		if got := c.own.Collide(Leader{Epoch: 3, Origins: c.active}, c.tl); got != c.want {
			t.Errorf("%s: collide %v, want %v", name, got, c.want)
		}
	}
	// A node that followed a promotion, and has none of its WAL, does not claim that timeline.
	if on := (Origins{first, second}).UpTo(2); !slices.Equal(on, Origins{first}) {
		t.Errorf("on %v, want %v alone", on, first)
	}
}
