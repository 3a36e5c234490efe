// Package periods finds the times in which two databases acknowledged writes at once.
package periods

import (
	"cmp"
	"slices"
	"time"
)

// Write is a write that a database has acknowledged. Both times are offsets from a common start on
// the monotonic clock.
type Write struct {
	Node, Timeline string // the timeline as in WAL file names
	Call, Return   time.Duration
}

// Period is the interval in which one database acknowledged writes on one timeline.
type Period struct {
	Node, Timeline string
	First          int           // index of the write that was acknowledged first
	Last           int           // index of the write that was sent last
	From           time.Duration // the return of First
	To             time.Duration // the call of Last
}

// Group groups writes into periods, sorted by start.
func Group(writes []Write) []Period {
	type key struct{ node, timeline string }
	all := make(map[key]Period)
	for i, w := range writes {
		k := key{w.Node, w.Timeline}
		r, ok := all[k]
		if !ok {
			r = Period{w.Node, w.Timeline, i, i, w.Return, w.Call}
		}
		if w.Return < r.From {
			r.First, r.From = i, w.Return
		}
		if w.Call > r.To {
			r.Last, r.To = i, w.Call
		}
		all[k] = r
	}
	var list []Period
	for _, r := range all {
		list = append(list, r)
	}
	slices.SortFunc(list, func(a, b Period) int { return cmp.Compare(a.From, b.From) })
	return list
}

// Overlap is an interval in which two databases acknowledged writes. B's period began later, yet A
// acknowledged a write that was sent after B's first acknowledgement.
type Overlap struct {
	A, B   Period
	Lasted time.Duration
}

// Overlaps returns every overlap between two periods. The periods must be sorted by start.
func Overlaps(periods []Period) []Overlap {
	var found []Overlap
	for i, a := range periods {
		for _, b := range periods[i+1:] {
			if lasted := min(a.To, b.To) - b.From; lasted > 0 {
				found = append(found, Overlap{a, b, lasted})
			}
		}
	}
	return found
}
