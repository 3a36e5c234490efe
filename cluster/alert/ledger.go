// Package alert decides which alerts are sent, and when.
//
// A Ledger records what was sent and what is still to be sent. The sender compares it with the
// cluster's state, and stores the difference before it sends anything. So a process may die at any
// point: the next sender finds either the same difference, or the stored incident.
package alert

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
)

// The names of notices. A hook gets one as its first argument.
const (
	Failover       = "Failover"
	ManualSwitch   = "ManualSwitch"
	StandbyOffline = "StandbyOffline"
	RaiseAlarm     = "RaiseAlarm"
	ClearAlarm     = "ClearAlarm"
	Test           = "Test"
)

const (
	// Gather is how long an incident collects notices before it is sent.
	Gather = 2 * time.Second
	// A channel that does not work loses the incidents beyond these limits.
	maxAge       = 24 * time.Hour
	maxIncidents = 100
	// maxNoticesSize is the room for all notices, as JSON. Consul stores a ledger of up to 512 KiB.
	maxNoticesSize = 256 << 10
	// remindWarnings is how often a reminder is sent while no alarm is critical.
	remindWarnings = 24 * time.Hour
	// passOnAfter is how long after a heal a node leaves its own alarms to the cluster's ledger.
	passOnAfter = time.Minute
)

// Notice is one thing that has happened.
type Notice struct {
	ID       string          `json:"id"` // the same each time that it is sent
	Name     string          `json:"event"`
	At       time.Time       `json:"at"`
	Severity health.Severity `json:"severity"`
	Text     string          `json:"text"`
	Epoch    cluster.Epoch   `json:"epoch"`
	Active   string          `json:"active"`
	Standby  string          `json:"standby"`            // the former active node, the node in trouble, or any standby
	Minority bool            `json:"minority,omitempty"` // the node that noted it was cut off from the majority
	Alarm    *health.Alarm   `json:"alarm,omitempty"`
	Explain  *history.Change `json:"explain,omitempty"` // added when it is sent
}

// Incident is the notices of one moment. Without any, it is a reminder.
type Incident struct {
	ID      string    `json:"id"`
	At      time.Time `json:"at"`
	Notices []Notice  `json:"notices"`
	Pending []string  `json:"pending"` // the channels that have not sent it
	Closed  bool      `json:"closed"`  // it takes no more notices, and may be sent
}

// Ledger is the durable state of alerting. The cluster has one in Consul. Each node has another on
// its disk, for the times when it cannot use that one.
type Ledger struct {
	Epoch  cluster.Epoch           `json:"epoch"` // the last change of the active node that was noted
	Active string                  `json:"active"`
	Raised map[string]health.Alarm `json:"raised,omitempty"` // by key
	Outbox []Incident              `json:"outbox,omitempty"` // oldest first
	Count  uint32                  `json:"count"`            // of IDs

	LastIncidentAt time.Time `json:"told"`

	// Each manager sets Touched regularly, so that a quiet cluster writes to Consul too. Only a write
	// reveals a Consul server that stores nothing. Nothing reads the time.
	Touched time.Time `json:"touched,omitzero"`

	// TookOverIn is set in a node's own ledger. It is the epoch in which that node has announced that
	// it took over as a minority. The cluster's ledger learns it from the node's vitals.
	TookOverIn cluster.Epoch `json:"took_over_in,omitempty"`

	// Replaced has the alarms whose place in Raised one of another kind has taken, by key. They are
	// cleared together with that one.
	Replaced map[string]health.Alarm `json:"replaced,omitempty"`

	// Failed lists the nodes that have failed to send, by channel, the latest last. A channel's list
	// ends when it has nothing left to send.
	Failed map[string][]string `json:"failed,omitempty"`
}

// Input is what a Ledger is compared with.
type Input struct {
	health.Snapshot
	Tracker  *Tracker
	Changes  []history.Change
	Channels []string
	Repeat   time.Duration // between reminders of a critical alarm
}

// Advance brings the cluster's ledger up to date. in must not be stale.
func (l *Ledger) Advance(in Input) {
	l.close(in.At)
	l.noteChanges(in)
	for _, a := range in.Tracker.current {
		// Hold back the alarms of a lost active node. The failover reports its death, or else the
		// alarm no-active does.
		_, outageReported := l.Raised[health.Alarm{Kind: health.NoActive}.Key()]
		if awaitsFailover := a.Node != "" && a.Node == l.Active && in.Active() == "" && !outageReported; !awaitsFailover {
			l.raise(in, a, in.Tracker.hasLasted(a) || l.belongsToOpenIncident(in, a))
		}
	}
	for _, a := range in.Tracker.current { // those that come before their cause in the list
		l.raise(in, a, l.belongsToOpenIncident(in, a))
	}
	// A monitor that thaws may not know of a failover yet, and its clock may not show the pause.
	isBehind := max(in.View.Elected.Epoch, in.View.Leader.Epoch) < l.Epoch
	for _, a := range l.Alarms() {
		if !isBehind && in.CanJudge(a) && in.Tracker.isGone(a) {
			l.clear(in, a)
		}
	}
	l.remind(in)
	l.shrink()
}

// AdvanceLocal brings a node's own ledger up to date. Its alarms are that the node's partition has
// no majority or no Consul, and those of isForManagers while no manager can send them. A node that
// is cut off adds its own alarms.
func (l *Ledger) AdvanceLocal(in Input) {
	l.close(in.At)
	if !in.IsStale() {
		l.dropMinorityFailovers()
	}
	l.noteTakeOver(in)
	othersCan := slices.ContainsFunc(in.Nodes, isManagerWithConsul)
	for _, a := range in.Tracker.Lasting() {
		if a.Kind == health.CutOff || a.Kind == health.NoConsul && !othersCan || isForManagers(in, a) {
			l.raise(in, a, Sender(in.Snapshot) == in.Self)
		} else if in.CutOff != "" && a.Node == in.Self && slices.Contains(ownKinds, a.Kind) {
			l.raise(in, a, true)
		}
	}
	for _, a := range l.Alarms() {
		gone := in.Tracker.isGone(a)
		if a.Kind == health.Daemon { // the manager's monitor sends the other causes
			gone = in.Tracker.isKeyGone(causeKey(a, health.MonitorDown))
		}
		switch {
		case gone && canJudgeLocally(in.Snapshot, a):
			l.clear(in, a)
		case !gone && slices.Contains(ownKinds, a.Kind) && in.Tracker.hasHadConsulFor(passOnAfter) && in.Tracker.hasLasted(a):
			delete(l.Raised, a.Key()) // the cluster's ledger has it by now, and will clear it
		}
	}
	l.remind(in)
	l.shrink()
}

// isForManagers reports whether in.Self is a witness or a runner that sends an alarm if no
// manager's monitor runs: that no node is active, or that a manager's monitor stays down.
func isForManagers(in Input, a health.Alarm) bool {
	monitorDown := a.Kind == health.Daemon && !in.IsStale() && isManager(in.Node(a.Node)) &&
		slices.Contains(in.Tracker.lastingCauses(a, nil), health.MonitorDown)
	return !isManager(in.Node(in.Self)) && (a.Kind == health.NoActive || monitorDown)
}

// ownKinds lists the kinds of alarm that a node can raise about itself without Consul.
var ownKinds = []health.Kind{health.WALHangs, health.Application, health.Address, health.Disk, health.Certificate}

// canJudgeLocally is CanJudge for the alarms of a node's own ledger.
func canJudgeLocally(s health.Snapshot, a health.Alarm) bool {
	switch {
	case a.Node == "":
		return !s.IsStale()
	case s.IsStale() && a.Kind == health.Application && len(s.Node(a.Node).Report.Checks.NotPassing()) > 0:
		return false // the unit may have stopped, which only Consul shows
	}
	return (s.CutOff != "" || !s.IsStale()) && s.CanJudge(a)
}

// noteTakeOver notes that this node serves a minority in place of the active node. It does so only
// in a cluster of two voters. In a larger one the others may be a majority that serves, and a hook
// must not move its clients here.
//
// The cluster's ledger notes who is active after the heal, unless that needs no new epoch.
func (l *Ledger) noteTakeOver(in Input) {
	last, epoch := in.Node(in.View.Leader.Node), in.View.Leader.Epoch
	serves := in.CutOff != "" && in.Node(in.Self).Report.Mode == cluster.AtRiskMode
	switch {
	case last.Name == "" || last.Name == in.Self:
	case l.TookOverIn != epoch && serves && !last.Online && len(in.View.Voters()) == 2:
		l.TookOverIn = epoch
		n := failover(last.Name, in.Self, epoch)
		n.Severity, n.Text = health.Critical, n.Text+" as a minority, and its writes are at risk"
		l.add(in, n)
	case l.TookOverIn == epoch && !in.IsStale() && last.Report.Mode == cluster.MajorityMode && last.Report.Epoch == epoch:
		l.TookOverIn = 0
		l.add(in, failover(in.Self, last.Name, epoch))
	}
}

// dropMinorityFailovers drops the takeovers that are still unsent at the heal. They could arrive
// after the Failover that names the active node.
func (l *Ledger) dropMinorityFailovers() {
	l.dropNotices(func(n Notice) bool { return n.Name == Failover && n.Minority })
}

// Alarms returns the raised alarms, the worst first.
func (l *Ledger) Alarms() []health.Alarm {
	alarms := slices.Collect(maps.Values(l.Raised))
	health.Sort(alarms)
	return alarms
}

// Clone returns a copy that can be changed.
func (l *Ledger) Clone() Ledger {
	c := *l
	c.Raised, c.Replaced = maps.Clone(l.Raised), maps.Clone(l.Replaced)
	c.Outbox, c.Failed = slices.Clone(l.Outbox), maps.Clone(l.Failed)
	for i := range c.Outbox {
		c.Outbox[i].Notices, c.Outbox[i].Pending = slices.Clone(c.Outbox[i].Notices), slices.Clone(c.Outbox[i].Pending)
	}
	return c
}

// noteChanges notes each change of the active node. The view shows the last one even if its events
// were lost. The history shows those that came and went while no monitor looked.
func (l *Ledger) noteChanges(in Input) {
	n, ok := in.View.Active()
	if !ok {
		return
	}
	now := history.Change{Epoch: in.View.Leader.Epoch, Winner: n.Name}
	if l.Epoch == 0 { // a new cluster
		l.Epoch, l.Active = now.Epoch, now.Winner
	}
	for _, c := range append(slices.Clone(in.Changes), now) {
		if c.Epoch <= l.Epoch || c.Epoch > now.Epoch || c.Winner == "" {
			continue
		}
		tookOver := func(n health.Node) bool { return isManager(n) && n.Report.Vitals.TookOverIn == l.Epoch }
		if i := slices.IndexFunc(in.Nodes, tookOver); i >= 0 {
			l.Active = in.Nodes[i].Name
		}
		l.add(in, failover(l.Active, c.Winner, c.Epoch))
		l.Epoch, l.Active = c.Epoch, c.Winner
	}
}

func failover(from, to string, epoch cluster.Epoch) Notice {
	text := fmt.Sprintf("%s has taken over from %s", to, from)
	if to == from {
		text = to + " is active again, after an interruption"
	}
	return Notice{Name: Failover, Severity: health.Warning, Text: text, Epoch: epoch, Active: to, Standby: from}
}

// belongsToOpenIncident reports whether an alarm is a part of what has just happened. It is then
// raised at once, so that operators get one message. But a standby that answers gets the usual time
// to follow a new active node, unless the sync set is known to be empty.
func (l *Ledger) belongsToOpenIncident(in Input, a health.Alarm) bool {
	mayFollow := func(n health.Node) bool { return isManager(n) && n.Online && n.Name != in.Active() }
	isSetEmpty := in.View.SyncMode() == cluster.Available && in.View.Sync.K == 0
	if a.Kind == health.Unprotected && !isSetEmpty && slices.ContainsFunc(in.Nodes, mayFollow) {
		return false
	}
	open := l.open()
	return open != nil && slices.ContainsFunc(open.Notices, func(n Notice) bool {
		return n.Name == Failover && a.Kind == health.Offline && a.Node == n.Standby ||
			n.Name == StandbyOffline && (a.Kind == health.Unprotected || a.Kind == health.FilesHeld)
	})
}

// raise raises an alarm that is due, and one that has become worse.
func (l *Ledger) raise(in Input, a health.Alarm, due bool) {
	before, raised := l.Raised[a.Key()]
	current := a.Causes
	if raised && a.Kind == health.CutOff { // its causes exclude each other, so each change is news
		if len(in.Tracker.lastingCauses(a, nil)) == 0 {
			return
		}
	} else if raised && a.Severity.Rank() <= before.Severity.Rank() {
		a.Causes = in.Tracker.lastingCauses(a, before.Causes)
	}
	// Keep the earlier causes of these kinds, because they may still hold. Backup shows only its
	// worst causes, and Application omits the checks of a stopped unit.
	if a.Kind == health.Backup || a.Kind == health.Application {
		a.Causes = slices.Concat(a.Causes, before.Causes)
	}
	a.Causes = limitCauses(a.Causes, current)
	if !due || raised && !a.IsWorseThan(before) {
		// Another node sends a change of cut-off that is not due here. This one may send the next.
		if raised && (due || a.Kind == health.CutOff) && (a.Severity != before.Severity || !slices.Equal(a.Causes, before.Causes)) {
			l.Raised[a.Key()] = a
		}
		return
	}
	if l.Raised == nil {
		l.Raised = map[string]health.Alarm{}
	}
	l.Raised[a.Key()] = a
	if raised && before.Kind != a.Kind {
		if l.Replaced == nil {
			l.Replaced = map[string]health.Alarm{}
		}
		l.Replaced[a.Key()] = before
	}
	name := RaiseAlarm
	if a.Kind == health.Offline && in.Node(a.Node).Kind == cluster.Manager && a.Node != l.Active {
		name = StandbyOffline
	}
	l.add(in, withAlarm(in, a, Notice{Name: name, Severity: a.Severity, Text: a.Text}))
}

// limitCauses returns the causes that an alarm has room for, sorted. The current ones get the room
// first, because one that is left out would be news each time.
func limitCauses(all, current []string) (kept []string) {
	for _, c := range slices.Concat(current, all) {
		if slices.Contains(all, c) {
			kept = health.AppendCause(kept, c)
		}
	}
	slices.Sort(kept)
	return kept
}

func (l *Ledger) clear(in Input, a health.Alarm) {
	delete(l.Raised, a.Key())
	l.add(in, withAlarm(in, a, Notice{Name: ClearAlarm, Severity: health.Info, Text: "cleared: " + a.Text}))
	if replaced, ok := l.Replaced[a.Key()]; ok {
		delete(l.Replaced, a.Key())
		l.clear(in, replaced)
	}
}

// withAlarm adds an alarm to its notice, with the epoch, the active node and a standby.
func withAlarm(in Input, a health.Alarm, n Notice) Notice {
	n.Alarm, n.Epoch, n.Active, n.Standby = &a, in.View.Elected.Epoch, in.Active(), a.Node
	if n.Standby == "" || n.Standby == n.Active {
		n.Standby = append(in.Standbys(), "")[0]
	}
	return n
}

func (l *Ledger) remind(in Input) {
	every := max(in.Repeat, remindWarnings)
	if health.Worst(l.Alarms()) == health.Critical {
		every = in.Repeat
	}
	if len(l.Raised) > 0 && in.At.Sub(l.LastIncidentAt) >= every {
		l.begin(in)
	}
}
