package handlerrunner

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// tally counts events by kind, over all seeds of a run.
type tally map[string]int

// count records an event for the run's summary.
func (s *simulation) count(what string) {
	s.historyMu.Lock()
	defer s.historyMu.Unlock()
	s.tally[what]++
}

func (t tally) add(o tally) {
	for what, n := range o {
		t[what] += n
	}
}

// String returns one line per kind, in the format that packaging/simulate sums up.
func (t tally) String() string {
	var b strings.Builder
	for _, what := range slices.Sorted(maps.Keys(t)) {
		fmt.Fprintf(&b, "%10d %s\n", t[what], what)
	}
	return b.String()
}
