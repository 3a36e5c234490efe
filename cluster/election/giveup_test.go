package election

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestPromotionYields(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*cluster.View)
		want   bool
	}{
		"the winner is the only other manager": {func(*cluster.View) {}, true},
		"a third manager can be the standby":   {func(v *cluster.View) { v.Nodes = threeManagers().Nodes }, false},
		"the promotion needs no standby":       {func(v *cluster.View) { v.Info.Options = nil }, false},
		"the node is active already":           {func(v *cluster.View) { v.Leader.Ready = true }, false},
		"no election would follow":             {func(v *cluster.View) { v.Info.Paused = &cluster.Pause{} }, false},
	} {
		b := healthyTrio()
		setOption(b, "", "sync_mode", string(cluster.Strict))
		delete(b.View.Nodes, "c")
		c.change(&b.View)
		if got := PromotionYields(b.View, "a", "b"); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
