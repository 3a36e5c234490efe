package election

import "cmp"

// addressWarning says why clients could not reach a node as they reach another one that has
// answered, or returns "". A node cannot know that by itself.
func (b Ballot) addressWarning(a Answer) (warning string) {
	for _, other := range b.Answers {
		if a.Address != nil && other.Address != nil {
			warning = cmp.Or(warning, a.Address.Lacks(*other.Address))
		}
	}
	return warning
}
