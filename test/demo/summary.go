package demo

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/test/rig"
)

// summary is the result of the whole demo.
type summary struct {
	journal probe.Journal
	found   []probe.Finding
	longest time.Duration // without an acknowledgement
	noteErr error
	took    time.Duration
}

// lost counts the acknowledged rows that at least one node does not have.
func (s summary) lost() int {
	ids := make(map[int64]bool)
	for _, f := range s.found {
		for _, id := range f.Lost {
			ids[id] = true
		}
	}
	return len(ids)
}

// verdict returns nil if every node was checked and has all data.
func (s summary) verdict(nodes int) error {
	for _, f := range s.found {
		if !f.OK() {
			return fmt.Errorf("%w: on %s, %d rows are lost, %d are duplicated and %d are unexpected",
				ErrLost, f.Node, len(f.Lost), len(f.Duplicated), len(f.Unexpected))
		}
	}
	if len(s.found) < nodes {
		return fmt.Errorf("the rows were checked on %d of %d nodes only", len(s.found), nodes)
	}
	if s.noteErr != nil {
		return fmt.Errorf("%w: %s", ErrLost, s.noteErr.Error()) // not wrapped: it may be a timeout
	}
	return nil
}

func (s summary) print(w io.Writer, style style) {
	var nodes []string
	committed := 0
	for _, f := range s.found {
		nodes = append(nodes, f.Node)
		committed = max(committed, f.Committed)
	}
	lost := style.good("0 lost")
	if n := s.lost(); n > 0 {
		lost = style.bad(fmt.Sprintf("%d LOST", n))
	}
	note := style.good("the note and its attachment are on every node")
	if s.noteErr != nil {
		note = style.bad(s.noteErr.Error())
	}
	line := func(label, format string, args ...any) {
		fmt.Fprintf(w, "   %s %s\n", style.dim(fmt.Sprintf("%-10s", label)), fmt.Sprintf(format, args...))
	}
	fmt.Fprintf(w, "\n%s\n\n", style.bold("Summary"))
	line("writes", "%d acknowledged, %d indeterminate (%d of them committed), %s",
		len(s.journal.Acks), len(s.journal.Indeterminate), committed, lost)
	if len(nodes) == 0 {
		nodes = []string{"no node"}
	}
	line("checked", "row by row on %s, after all of them had caught up", strings.Join(nodes, ", "))
	line("outage", "%s at the longest", rig.Millis(s.longest))
	line("notes", "%s", note)
	line("took", "%.1f s", s.took.Seconds())
	fmt.Fprintln(w)
}
