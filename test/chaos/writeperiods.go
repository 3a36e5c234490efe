package chaos

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/test/periods"
)

// writePeriods returns the intervals in which databases acknowledged writes, and the operations
// that their First and Last index.
func writePeriods(ops []Op) ([]periods.Period, []Op) {
	var acknowledged []Op
	var writes []periods.Write
	for _, o := range ops {
		if o.acknowledged() {
			acknowledged = append(acknowledged, o)
			writes = append(writes, periods.Write{Node: o.Node, Timeline: o.Timeline, Call: o.Call, Return: o.Return})
		}
	}
	return periods.Group(writes), acknowledged
}

// TwoWriters returns for how long two databases acknowledged writes at once, and a violation for
// each overlap.
func TwoWriters(ops []Op) (total time.Duration, found []Violation) {
	list, writes := writePeriods(ops)
	for _, o := range periods.Overlaps(list) {
		total += o.Lasted
		found = append(found, Violation{Kind: "two writers", Message: fmt.Sprintf(
			"%s on timeline %s and %s on timeline %s both acknowledged writes for %s", o.A.Node, o.A.Timeline, o.B.Node, o.B.Timeline, o.Lasted),
			History: []Op{writes[o.B.First], writes[o.A.Last]}})
	}
	return total, found
}

// outage returns the longest time between from and to without an acknowledged
// write.
func outage(ops []Op, from, to time.Duration) time.Duration {
	acks := []time.Duration{from, to}
	for _, o := range ops {
		if o.acknowledged() && o.Return > from && o.Return < to {
			acks = append(acks, o.Return)
		}
	}
	slices.Sort(acks)
	var longest time.Duration
	for i := 1; i < len(acks); i++ {
		longest = max(longest, acks[i]-acks[i-1])
	}
	return longest
}
