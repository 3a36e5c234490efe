package dashboard

import (
	"fmt"
	"html/template"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
)

// page is what the templates of page.html get.
type page struct {
	State
	curves curves
}

var functions = template.FuncMap{
	"sentence":  sentence,
	"plural":    cluster.Plural,
	"join":      strings.Join,
	"dashboard": dashboardOf,
	"time":      func(t time.Time) string { return t.Local().Format("2 Jan 15:04:05") },
	"zone":      func() string { return time.Now().Format("MST") },
	"percent":   func(f float64) string { return fmt.Sprintf("%.1f%%", 100*f) },
	"width":     func(b history.Bar) float64 { return max(b.To-b.From, .005) },
	"report":    func(c history.Change) history.Report { return c.Report(time.Local) },
	"kind":      kindOf,
}

// sentence begins a text with a capital, unless it begins with one of the names.
func sentence(text string, names ...health.Node) string {
	word, _, _ := strings.Cut(text, " ")
	isName := slices.ContainsFunc(names, func(n health.Node) bool { return n.Name == word })
	if first, size := utf8.DecodeRuneInString(text); !isName && size > 0 {
		text = string(unicode.ToUpper(first)) + text[size:]
	}
	return strings.TrimSuffix(text, ".") + "."
}

func dashboardOf(n cluster.Node) string {
	return net.JoinHostPort(n.Address, strconv.Itoa(n.Ports.Dashboard))
}

func kindOf(c history.Change) string {
	switch {
	case c.From == "":
		return "start"
	case c.Asked:
		return "hand-over"
	}
	return "failover"
}

// Sentence makes a sentence of a text that may begin with a node's name.
func (p page) Sentence(text string) string { return sentence(text, p.Nodes...) }

// Level is the color of the summary. It changes at once, before an alarm is raised.
func (p page) Level() health.Severity {
	if p.IsStale() || p.Active() == "" || p.Copies() < 2 && p.View.SyncMode() != cluster.Async {
		return health.Critical
	}
	if slices.ContainsFunc(p.Nodes, func(n health.Node) bool { return !n.Online }) || p.View.Paused() {
		return health.Worst(append([]health.Alarm{{Severity: health.Warning}}, p.Alarms...))
	}
	return health.Worst(p.Alarms)
}

// MayChangeCluster reports whether this node may change the cluster.
func (p page) MayChangeCluster() bool { return p.Node(p.Self).Kind == cluster.Manager }

// card is one node.
type card struct {
	health.Node
	Role  string // in words
	Class string
	Lines []line
}

// line is one aspect of a node.
type line struct {
	Name, Text string
	Bad        bool
	Curve      string // the points of a polyline
}

// Cards describes the nodes.
func (p page) Cards() (cards []card) {
	for _, n := range p.Nodes {
		c := card{Node: n, Role: string(n.Report.State), Class: "changing"}
		switch role := n.Report.Role(); {
		case !n.Online:
			c.Role, c.Class = "offline", "offline"
		case n.Report.Mode == cluster.AtRiskMode:
			c.Role = "active in a minority"
		case role == cluster.RoleActive:
			c.Class = "active"
		case role != cluster.RoleNone || n.Kind == cluster.Witness:
			c.Class = "ready"
		}
		if n.Online && n.Kind.HasDatabase() {
			c.Lines = append(c.Lines, p.database(n))
		}
		if n.Online && n.Kind.RunsApplication() {
			c.Lines = append(c.Lines, p.files(n), p.services(n))
		}
		if a := n.Report.Address; a.Held {
			c.Lines = append(c.Lines, line{Name: "Address", Text: a.Address})
		}
		cards = append(cards, c)
	}
	return cards
}

func (p page) database(n health.Node) line {
	l := line{Name: "Database"}
	switch lag, known := p.Lag(n); {
	case n.Report.Mode != cluster.Closed:
		l.Text = "accepts writes"
	case !known:
		l.Text, l.Bad = "does not stream", true
	case lag == 0:
		l.Text, l.Curve = "in sync", p.curves.points("wal "+n.Name, 1<<20)
	default:
		l.Text, l.Curve = cluster.FormatBytes(lag)+" behind", p.curves.points("wal "+n.Name, 1<<20)
		if age := p.LagAge[n.Name].Round(time.Second); age > time.Second {
			l.Text += ", " + age.String()
		}
	}
	if len(n.Report.Settings.PendingRestart) > 0 {
		l.Text += "; pending restart"
	}
	return l
}

func (p page) files(n health.Node) line {
	l, files := line{Name: "Files", Text: "in sync", Curve: p.curves.points("files "+n.Name, 10)}, n.Report.Files
	output, fails := n.Failure(cluster.CheckFiles)
	switch lag := p.FilesLag(n); {
	case files.Problem != "" || files.At.IsZero():
		l.Text, l.Bad = "sync fails", true
	case files.OldCopy != "":
		l.Text, l.Bad = "an old copy", true
	case files.Unlinked != "":
		l.Text, l.Bad = "a program's writes are lost", true
	case fails && files.Complete == cluster.Yes && !strings.HasPrefix(output, cluster.LagHint):
		l.Text, l.Bad = "their check fails", true
	case files.Sending:
		l.Text, l.Curve = "sends them", ""
	case lag.Changes > 0:
		l.Text = cluster.Plural(lag.Changes, "change") + " behind"
	case files.Complete != cluster.Yes:
		l.Text = "comparing"
	}
	return l
}

func (p page) services(n health.Node) line {
	running := 0
	for _, u := range n.Report.Services {
		if u.Running == cluster.Yes {
			running++
		}
	}
	l := line{Name: "Services", Text: fmt.Sprintf("%d running", running)}
	if c, fails := n.Report.Checks.First(cluster.AppFailing); fails {
		l.Text, l.Bad = "check "+c.Name+" fails", true
	} else if _, fails := n.Failure(cluster.CheckServices); fails {
		l.Text, l.Bad = "a unit does not run", true
	} else if _, noResult := n.Failing[string(cluster.CheckServices)]; noResult {
		l.Text, l.Bad = "not checked", true
	}
	return l
}

// failover is the change of the active node that is under way, or else the last one.
type failover struct {
	Change  *history.Change // nil before its election
	Running bool
	Steps   []step
}

type step struct {
	Label string
	Done  bool
	Time  string
}

// failoverSteps lists the steps of a change that the page shows, in order.
var failoverSteps = []struct{ name, label string }{
	{history.Detected, "Noticed"},
	{history.Elected, "Elected"},
	{history.Locked, "Lock taken"},
	{history.Promoted, "Promoted"},
	{history.Writable, "Accepts writes"},
	{history.Following, "Standby follows"},
}

// Failover returns the change to show, or nil if there has been none.
func (p page) Failover() *failover {
	f := failover{Running: p.Active() == "" && !p.IsStale()}
	if last := len(p.Changes) - 1; last >= 0 && (p.Changes[last].Winner == "" || !f.Running && p.Changes[last].From != "") {
		f.Change = &p.Changes[last]
	}
	if f.Change == nil && !f.Running {
		return nil
	}
	for i, shown := range failoverSteps {
		s := step{Label: shown.label, Done: i == 0}
		if f.Change != nil {
			if at, done := f.Change.At(shown.name); done {
				s.Done, s.Time = true, fmt.Sprintf("%d ms", at.Sub(f.Change.Began()).Milliseconds())
			}
		}
		f.Steps = append(f.Steps, s)
	}
	return &f
}

// calendarDay is one box of the history.
type calendarDay struct {
	X     int
	Class string // the worst kind of change
	Title string
}

// Days returns the last 90 days, oldest first.
func (p page) Days() []calendarDay {
	const count = 90
	byDate := map[string][]string{}
	for _, c := range p.Changes {
		if date := c.Began().Local().Format(time.DateOnly); c.From != "" {
			byDate[date] = append(byDate[date], kindOf(c))
		}
	}
	days := make([]calendarDay, count)
	for i := range days {
		date := p.At.Local().AddDate(0, 0, i+1-count).Format(time.DateOnly)
		days[i] = calendarDay{X: 10 * i, Class: "quiet", Title: date}
		if kinds := byDate[date]; len(kinds) > 0 {
			days[i].Class = slices.Min(kinds) // "failover" sorts before "hand-over"
			days[i].Title = date + ": " + cluster.Plural(len(kinds), "change")
		} else if date < p.View.Info.Created.Local().Format(time.DateOnly) {
			days[i].Class = "before"
		}
	}
	return days
}

// Count returns how many changes are of a kind.
func (p page) Count(kind string) (n int) {
	for _, c := range p.Changes {
		if c.Winner != "" && kindOf(c) == kind {
			n++
		}
	}
	return n
}

// PastChanges returns the finished changes, newest first, from an index on and at most n of them.
func (p page) PastChanges(from, n int) []history.Change {
	all := slices.DeleteFunc(slices.Clone(p.Changes), func(c history.Change) bool { return c.Winner == "" })
	slices.Reverse(all)
	return all[min(from, len(all)):min(from+n, len(all))]
}

// LatestEvents returns the five newest actions of operators and changes of alarms.
func (p page) LatestEvents() (events []cluster.Event) {
	for _, e := range slices.Backward(p.Events) {
		if len(events) < 5 && (e.By != "" || e.Kind == cluster.EventAlarm || e.Kind == cluster.EventCleared) {
			events = append(events, e)
		}
	}
	return events
}
