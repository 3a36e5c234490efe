package history

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// Report is a Change prepared for a reader who did not watch it. It has no layout: String prints it
// for a terminal, and a web page can show the same fields.
type Report struct {
	Title   string `json:"title"`
	Details []Fact `json:"details"` // the cause, the election and the rejoins
	Bars    []Bar  `json:"bars"`    // one for each step
	Outcome []Fact `json:"outcome"`
}

// Fact is one line of a Report. Consecutive facts with the same label form a group.
type Fact struct {
	Label string `json:"label"`
	Text  string `json:"text"`
}

// Bar is a step in a waterfall chart. It covers the time from the latest earlier step to its own.
// From and To are fractions of the whole change, from 0 to 1.
type Bar struct {
	Step
	From float64 `json:"from"`
	To   float64 `json:"to"`
}

const clockFormat = "15:04:05.000"

// WithStep returns c with a step that no event records, such as an injected fault or a client's
// first write.
func (c Change) WithStep(name, node string, at time.Time) Change {
	i := slices.IndexFunc(c.Steps, func(s Step) bool { return s.At.After(at) })
	if i < 0 {
		i = len(c.Steps)
	}
	c.Steps = slices.Insert(slices.Clone(c.Steps), i, Step{Name: name, Node: node, At: at})
	setOffsets(c.Steps)
	return c
}

// Report describes the change, with times in the given zone.
func (c Change) Report(zone *time.Location) Report {
	r := Report{
		Title:   fmt.Sprintf("epoch %d: %s -> %s", c.Epoch, cmp.Or(c.From, "-"), cmp.Or(c.Winner, "-")),
		Details: c.details(zone),
		Bars:    bars(c.Steps, zone),
	}
	if len(r.Bars) > 0 {
		r.Title += ", " + r.Bars[0].At.Format("2006-01-02 "+clockFormat)
	}
	if _, writable := c.At(Writable); !writable {
		r.Outcome = []Fact{{"outage", "ongoing: no node has become writable"}}
	} else if c.From != "" {
		r.Outcome = []Fact{{"outage", fmt.Sprintf(
			"%d ms from the first sign until %s accepted writes; clients may have waited longer", c.OutageMs, c.Winner)}}
	}
	return r
}

func (c Change) details(zone *time.Location) (facts []Fact) {
	add := func(label, format string, args ...any) {
		facts = append(facts, Fact{label, fmt.Sprintf(format, args...)})
	}
	add("why", "%s", c.Why)
	for _, s := range mergeSightings(c.Seen) {
		add("seen", "%s by %s: %s", s.At.In(zone).Format(clockFormat), s.Node, s.What)
	}
	for _, a := range c.Answers {
		add("answered", "%s at %s: %s", a.Node, a.Position, cmp.Or(c.Fate(a.Node), "not rejected"))
	}
	for _, p := range c.Silent {
		add("silent", "%s: %s", p.Node, p.Reason)
	}
	for _, a := range c.Attempts {
		add("before", "epoch %d was given to %s, which did not become writable (%s)", a.Epoch, a.Winner, a.Reason)
	}
	if c.Reason != "" {
		add("because", "%s, says %s", c.Reason, c.By)
	}
	if c.Start.Timeline > 0 {
		add("timeline", "%d begins at %s; commits are confirmed by %s", c.Start.Timeline, c.Start.LSN, c.Quorum)
	}
	for _, r := range c.Returns {
		if r.Standby.IsZero() {
			add("rejoined", "%s is not a standby", r.Node)
		} else if r.How != "" {
			add("rejoined", "%s by %s, which took %d ms", r.Node, r.How, r.Standby.Sub(r.Began).Milliseconds())
		}
	}
	return facts
}

// mergeSightings merges equal observations of several nodes into one line.
func mergeSightings(seen []Sighting) (list []Sighting) {
	for _, s := range seen {
		i := slices.IndexFunc(list, func(o Sighting) bool { return o.What == s.What })
		if i < 0 {
			list = append(list, s)
		} else if !slices.Contains(strings.Split(list[i].Node, ", "), s.Node) {
			list[i].Node += ", " + s.Node
		}
	}
	return list
}

// bars lays out the steps. Their times come from several clocks, so they may be out of order.
func bars(steps []Step, zone *time.Location) (list []Bar) {
	total, reached := int64(1), 0.0
	for _, s := range steps {
		total = max(total, s.SinceMs)
	}
	for _, s := range steps {
		s.At = s.At.In(zone)
		to := max(0, float64(s.SinceMs)/float64(total))
		list = append(list, Bar{s, min(reached, to), to})
		reached = max(reached, to)
	}
	return list
}

// Widths of the text, in columns.
const (
	lineWidth  = 100
	labelWidth = 11
	barWidth   = 40
)

// String returns the report as text for a terminal.
func (r Report) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s\n", r.Title)
	writeFacts(&b, r.Details)
	nodeWidth := 0
	for _, bar := range r.Bars {
		nodeWidth = max(nodeWidth, len(bar.Node))
	}
	const row = "%-11s  %-12s  %9s  "
	if len(r.Bars) > 0 {
		fmt.Fprintf(&b, "\n"+row+"NODE\n", "STEP", "AT", "SINCE")
	}
	for _, bar := range r.Bars {
		from, to := min(int(bar.From*barWidth), barWidth-1), int(bar.To*barWidth)
		fmt.Fprintf(&b, row+"%-*s  %s%s\n", bar.Name, bar.At.Format(clockFormat), fmt.Sprint(bar.SinceMs, " ms"),
			nodeWidth, bar.Node, strings.Repeat(" ", from), strings.Repeat("█", max(1, to-from)))
	}
	writeFacts(&b, r.Outcome)
	return b.String()
}

// writeFacts writes a paragraph. Only the first line of a group shows the label.
func writeFacts(b *strings.Builder, facts []Fact) {
	for i, f := range facts {
		label := f.Label
		if i == 0 {
			b.WriteString("\n")
		} else if label == facts[i-1].Label {
			label = ""
		}
		for _, line := range wrap(f.Text, lineWidth-labelWidth) {
			fmt.Fprintf(b, "%-*s%s\n", labelWidth, label, line)
			label = ""
		}
	}
}

// wrap breaks text at spaces, and indents all lines but the first. A word may exceed the width.
func wrap(text string, width int) (lines []string) {
	for _, word := range strings.Fields(text) {
		switch last := len(lines) - 1; {
		case last < 0:
			lines = append(lines, word)
		case len(lines[last])+1+len(word) > width:
			lines = append(lines, "  "+word)
		default:
			lines[last] += " " + word
		}
	}
	return lines
}
