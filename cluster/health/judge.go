package health

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// judge collects the alarms of a snapshot.
type judge struct {
	Snapshot
	active string
	alarms []Alarm
}

// add raises an alarm, and returns it. If an alarm with the same key exists, add returns that one
// instead, so callers must add the worst cause first. The existing alarm gets the new text only if
// it has Causes. The result is valid until the next call.
func (j *judge) add(kind Kind, node string, severity Severity, remedy, format string, args ...any) *Alarm {
	const longest = 400 // a node's report may hold any text
	text := shorten(cluster.OneLine(fmt.Sprintf(format, args...)), longest)
	if jsonSize(text) > 2*longest {
		text = shorten(text, longest/3) // a character takes up to six bytes
	}
	a := &Alarm{Kind: kind, Node: node, Severity: severity, Text: text, Remedy: remedy}
	if i := slices.IndexFunc(j.alarms, func(b Alarm) bool { return b.Key() == a.Key() }); i >= 0 {
		first := &j.alarms[i]
		if len(first.Causes) > 0 && jsonSize(first.Text) < 3*longest && !strings.Contains(first.Text, a.Text) {
			first.Text += "; " + a.Text
		}
		return first
	}
	j.alarms = append(j.alarms, *a)
	return &j.alarms[len(j.alarms)-1]
}

// shorten limits a text to a number of characters. It cuts after a sentence if it can, because the
// next one may hold a command.
func shorten(text string, limit int) string {
	short := fmt.Sprintf("%.*s", limit, text)
	if end := strings.LastIndex(short, ". "); end > 0 && len(short) < len(text) {
		return short[:end]
	}
	return short
}

// addCauses adds to Causes, within limits: a node's report may hold any text.
func (a *Alarm) addCauses(causes ...string) {
	for _, c := range slices.Backward(causes[max(0, len(causes)-maxCauses):]) { // the newest first
		a.Causes = AppendCause(a.Causes, fmt.Sprintf("%.100s", cluster.OneLine(c)))
	}
}

// Limits of the causes of one alarm.
const (
	maxCauses     = 100
	maxCausesSize = 4 << 10 // as JSON
)

// AppendCause appends a cause if it is new, and an alarm has room for it.
func AppendCause(causes []string, c string) []string {
	if len(causes) >= maxCauses || slices.Contains(causes, c) || jsonSize(causes...)+jsonSize(c) > maxCausesSize {
		return causes
	}
	return append(causes, c)
}

// jsonSize returns the room that texts of printable characters take in the ledger of alerts.
func jsonSize(texts ...string) (size int) {
	for _, text := range texts {
		size += len(text)
		for i := range len(text) {
			switch text[i] {
			case '"', '\\':
				size++
			case '<', '>', '&':
				size += 5
			}
		}
	}
	return size
}

// details matches the parts of a message that change while its cause stays: counts, and all but the
// first clause.
var details = regexp.MustCompile(`(?s)\d+ files?| ?[:;.(].*`)

func withoutDetails(messages ...string) (causes []string) {
	for _, m := range messages {
		causes = append(causes, details.ReplaceAllString(m, ""))
	}
	return causes
}

// severityOn returns the severity of a problem that users feel only on the active node.
func (j *judge) severityOn(n Node) Severity {
	if n.Name == j.active {
		return Critical
	}
	return Warning
}
