package probe

import (
	"slices"
	"time"
)

// Ack is one acknowledged row.
type Ack struct {
	ID       int64
	Sent, At time.Time // when it was sent and acknowledged, with monotonic readings
	Node     string    // the node that acknowledged it
	Timeline string    // that node's timeline, as in WAL file names
}

// Journal records what a writer did. Every id is in exactly one of the three lists, or was in
// flight when the journal was read.
type Journal struct {
	Writer        string    // its name in the rows
	Began         time.Time // time of the first attempt
	First, Next   int64     // the ids in [First, Next) were sent
	Acks          []Ack     // ascending, by id and by time
	Indeterminate []int64   // may or may not have been committed
	Refused       []int64   // the server reported that they failed
}

// Gap is an interval without an acknowledgement.
type Gap struct {
	From, To      time.Time
	Before, After string // the nodes that acknowledged before and after it; empty if none
}

// Length returns the duration of the gap.
func (g Gap) Length() time.Duration { return g.To.Sub(g.From) }

// Longest returns the longest gap that overlaps the interval between from and to. A gap that began
// before from counts in full. A gap that is still open at to ends there. The gap before the first
// acknowledgement starts at Began. The gap is empty if nothing was measured.
func (j Journal) Longest(from, to time.Time) Gap {
	longest := Gap{From: from, To: from}
	if j.Began.IsZero() {
		return longest
	}
	last := Ack{At: j.Began}
	consider := func(next Ack) {
		g := Gap{From: last.At, To: next.At, Before: last.Node, After: next.Node}
		if g.To.After(to) {
			g.To, g.After = to, ""
		}
		if g.To.After(from) && g.From.Before(to) && g.Length() > longest.Length() {
			longest = g
		}
		last = next
	}
	for _, a := range j.Acks {
		consider(a)
	}
	if last.At.Before(to) {
		consider(Ack{At: to})
	}
	return longest
}

// Discount marks as indeterminate the writes that node acknowledged between from and to on any
// timeline but the given one. The writes of a minority partition may be discarded when the cluster
// heals. It returns the number of affected rows.
func (j *Journal) Discount(node, timeline string, from, to time.Time) int {
	before := len(j.Acks)
	j.Acks = slices.DeleteFunc(j.Acks, func(a Ack) bool {
		out := a.Node == node && a.Timeline != timeline && a.At.After(from) && a.At.Before(to)
		if out {
			j.Indeterminate = append(j.Indeterminate, a.ID)
		}
		return out
	})
	return before - len(j.Acks)
}

// Median returns the median of a series, which must not be empty.
func Median[T time.Duration | float64](series []T) T {
	s := slices.Sorted(slices.Values(series))
	n := len(s)
	return (s[(n-1)/2] + s[n/2]) / 2
}
