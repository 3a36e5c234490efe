package election

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestEndsEarly(t *testing.T) {
	keep := func(*Ballot) {}
	handOver := func(b *Ballot) { b.View.Leader = cluster.Leader{Node: "a", Epoch: 5, HandingOver: true} }
	for name, c := range map[string]struct {
		change                 func(*Ballot)
		missing                []string
		inGracePeriod, afterIt bool
	}{
		"only the former active node is missing": {keep, []string{"a"}, true, true},
		"another node is missing too":            {keep, []string{"a", "d"}, false, true},
		"the answers do not decide":              {func(b *Ballot) { b.Answers = b.Answers[1:] }, []string{"a", "b"}, false, false},
		"the missing node has never opened":      {func(b *Ballot) { b.View.Sync.Epoch = 4 }, []string{"a"}, false, true},
		"the target is missing":                  {func(b *Ballot) { b.Target = "d" }, []string{"d"}, false, false},
		"another node is handing over":           {handOver, []string{"d"}, false, false},
		"this node is handing over":              {func(b *Ballot) { handOver(b); b.Exclude = []string{"c"} }, []string{"d"}, false, true},
	} {
		b := healthyTrio()
		c.change(&b)
		if in, after := b.EndsEarly("c", c.missing, false), b.EndsEarly("c", c.missing, true); in != c.inGracePeriod || after != c.afterIt {
			t.Errorf("%s: it ends in the grace period: %v; after it: %v", name, in, after)
		}
	}
}
