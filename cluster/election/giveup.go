package election

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// electForced elects the target if it has answered and can be active at all.
func electForced(b Ballot) Outcome {
	reason := "it has not answered"
	for _, a := range b.Answers {
		if a.Node != b.Target {
			continue
		}
		if reason = cmp.Or(invalidReason(b, a), ineligibleReason(b, a)); reason == "" {
			reason = fmt.Sprintf("an operator chose %s, at %s, and accepts that acknowledged commits may be missing there", a.Node, a.Position)
			return Outcome{Winner: a.Node, Reason: reason, GivenUp: b.minoritiesBesides(a.Node)}
		}
	}
	return Outcome{Reason: "an operator chose " + b.Target, Rejected: []Rejected{{b.Target, reason}}}
}

// minoritiesBesides returns the other nodes that have given a final answer with a minority's
// database.
func (b Ballot) minoritiesBesides(node string) (nodes []string) {
	for _, a := range b.Answers {
		if a.Partition != nil && !a.Serving && a.Node != node {
			nodes = append(nodes, a.Node)
		}
	}
	return nodes
}

// StalledWinners returns the nodes that have won since a node was last active, the latest last.
// They did not take the lock, or their promotion failed.
func StalledWinners(v cluster.View) []string {
	last := v.Elected
	if last.Node == "" || last.Epoch <= v.Leader.Epoch && v.Leader.Timeline != 0 {
		return nil
	}
	return append(slices.DeleteFunc(slices.Clone(last.Stalled), func(n string) bool { return n == last.Node }), last.Node)
}

// IsGivenUp reports whether the last election has given up the minority's database of a, and that
// node has not served since.
func IsGivenUp(v cluster.View, a Answer) bool {
	return slices.Contains(v.Elected.GivenUp, a.Node) && a.Partition.ServedAt.Sub(v.Elected.At) <= ClockSkew
}
