package election

import (
	"slices"
	"testing"
)

// a has vetoed an election. The change applies to the second one, and a is silent in the third.
func TestVetoes(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Ballot)
		vetoed bool
	}{
		"it is silent":               {func(*Ballot) {}, true},
		"its answer is not final":    {func(b *Ballot) { b.Answers = append(b.Answers, Answer{Node: "a", Serving: true}) }, true},
		"it vetoes again":            {func(b *Ballot) { b.Answers = append(b.Answers, Answer{Node: "a", Veto: true}) }, true},
		"it answers without a veto":  {func(b *Ballot) { b.Answers = append(b.Answers, answerAt("a", 200)) }, false},
		"it was removed":             {func(b *Ballot) { delete(b.View.Nodes, "a") }, false},
		"the leader key has changed": {func(b *Ballot) { b.View.LeaderIndex++ }, false},
	} {
		first := healthyTrio()
		first.Answers = append(first.Answers, Answer{Node: "a", Veto: true})
		_, vetoes := Vetoes{}.Apply(first)
		changed := healthyTrio()
		c.change(&changed)
		for i, b := range []Ballot{changed, healthyTrio()} {
			b, vetoes = vetoes.Apply(b)
			if got := slices.ContainsFunc(b.Answers, func(a Answer) bool { return a.Veto }); got != c.vetoed {
				t.Errorf("%s: vetoed is %t in election %d, want %t", name, got, i+2, c.vetoed)
			}
		}
	}
}
