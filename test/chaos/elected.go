package chaos

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// ElectedRead is one consistent read of the key "elected". Times are since the run began.
type ElectedRead struct {
	From   string        `json:"from"` // the node whose agent was asked
	Call   time.Duration `json:"call_ns"`
	Return time.Duration `json:"return_ns"`
	Index  uint64        `json:"index"` // the key's modify index
	Node   string        `json:"node"`
	Epoch  cluster.Epoch `json:"epoch"`
}

func (l ElectedRead) String() string {
	return fmt.Sprintf("%.4fs - %.4fs by %s: index %d, epoch %d, %s", l.Call.Seconds(), l.Return.Seconds(), l.From, l.Index, l.Epoch, l.Node)
}

// Register checks that reads of the key "elected" are linearizable. The indexes give the order of
// the writes, so three rules suffice. An index has only one value. A later index has a greater
// epoch. A read that starts after another has ended does not see an earlier index.
func Register(reads []ElectedRead) []Violation {
	var found []Violation
	bad := func(a, b ElectedRead, what string) {
		found = append(found, Violation{Kind: "elected", Message: fmt.Sprintf("%s: %s; then %s", what, a, b)})
	}
	byIndex := slices.SortedStableFunc(slices.Values(reads), func(a, b ElectedRead) int { return cmp.Compare(a.Index, b.Index) })
	for i := 1; i < len(byIndex); i++ {
		a, b := byIndex[i-1], byIndex[i]
		switch {
		case a.Index == b.Index && (a.Node != b.Node || a.Epoch != b.Epoch):
			bad(a, b, "two values at one index")
		case a.Index < b.Index && a.Epoch >= b.Epoch:
			bad(a, b, "the epoch did not grow")
		}
	}
	// Compare each read with the highest index among the reads that ended before it began.
	calls := slices.SortedStableFunc(slices.Values(reads), func(a, b ElectedRead) int { return cmp.Compare(a.Call, b.Call) })
	ends := slices.SortedStableFunc(slices.Values(reads), func(a, b ElectedRead) int { return cmp.Compare(a.Return, b.Return) })
	var newest ElectedRead
	for _, l := range calls {
		for len(ends) > 0 && ends[0].Return < l.Call {
			if ends[0].Index > newest.Index {
				newest = ends[0]
			}
			ends = ends[1:]
		}
		if l.Index < newest.Index {
			bad(newest, l, "an older value was read")
		}
	}
	return found
}
