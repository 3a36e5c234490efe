package membership

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestAJoinClonesOnlyAPublishedTimeline(t *testing.T) {
	for name, c := range map[string]struct {
		leader cluster.Leader
		clones bool
	}{
		"active":                        {cluster.Leader{Held: true, Timeline: 2, Ready: true}, true},
		"waits for a standby in strict": {cluster.Leader{Held: true, Timeline: 2}, true},
		"promoting":                     {cluster.Leader{Held: true}, false},
		"has lost the lock":             {cluster.Leader{Timeline: 2, Ready: true}, false},
	} {
		view := cluster.View{Nodes: map[string]cluster.Node{"a": {Name: "a", Kind: cluster.Manager}}, Leader: c.leader}
		view.Elected.Node, view.Leader.Node = "a", "a"
		if _, err := cloneSource(view); (err == nil) != c.clones {
			t.Errorf("%s: got %v, want a clone: %t", name, err, c.clones)
		}
	}
}
