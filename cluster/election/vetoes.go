package election

import "slices"

// Vetoes is what one node remembers about the vetoes in its last election. Elections repeat, so one
// late answer would otherwise let old data win. The zero value has none.
type Vetoes struct {
	nodes       []string
	leaderIndex uint64 // of the leader key that the election read
}

// Apply adds the earlier vetoes of members that have given no final answer this time. They count
// until the leader key changes. It returns the ballot to pass to Elect, and the next Vetoes.
func (v Vetoes) Apply(b Ballot) (Ballot, Vetoes) {
	b.Answers = slices.Clone(b.Answers)
	for _, name := range v.nodes {
		answered := slices.ContainsFunc(b.Answers, func(a Answer) bool { return a.Node == name && !a.Serving })
		if _, member := b.View.Nodes[name]; member && !answered && v.leaderIndex == b.View.LeaderIndex {
			b.Answers = append(b.Answers, Answer{Node: name, Veto: true})
		}
	}
	next := Vetoes{leaderIndex: b.View.LeaderIndex}
	for _, a := range b.Answers {
		if a.Veto {
			next.nodes = append(next.nodes, a.Node)
		}
	}
	return b, next
}
