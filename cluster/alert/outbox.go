package alert

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster/health"
)

// shrink drops notices until the rest has room. The alarm whose notices take the most loses its
// oldest. So a node that keeps raising alarms does not displace other notices.
func (l *Ledger) shrink() {
	sizes, byKey, total := map[string]int{}, map[string]int{}, 0 // sizes is by ID
	var notices []Notice
	for _, i := range l.Outbox {
		for _, n := range i.Notices {
			encoded, _ := json.Marshal(n) // an error also keeps the ledger from being stored
			notices, sizes[n.ID], total = append(notices, n), len(encoded), total+len(encoded)
			byKey[n.key()] += len(encoded)
		}
	}
	for total > maxNoticesSize {
		oldest := slices.MaxFunc(notices, func(a, b Notice) int { return byKey[a.key()] - byKey[b.key()] })
		isOldest := func(n Notice) bool { return n.ID == oldest.ID }
		l.dropNotices(isOldest)
		notices, total = slices.DeleteFunc(notices, isOldest), total-sizes[oldest.ID]
		byKey[oldest.key()] -= sizes[oldest.ID]
	}
}

// key returns the key of the notice's alarm, or "" if it has none.
func (n Notice) key() string {
	if n.Alarm == nil {
		return ""
	}
	return n.Alarm.Key()
}

// dropNotices also drops the incidents that lose all their notices.
func (l *Ledger) dropNotices(drop func(Notice) bool) {
	var kept []Incident
	for _, i := range l.Outbox {
		isReminder := len(i.Notices) == 0
		i.Notices = slices.DeleteFunc(i.Notices, drop)
		if isReminder || len(i.Notices) > 0 {
			kept = append(kept, i)
		}
	}
	l.Outbox = kept
}

// Closes returns when the open incident is to be closed, if there is one.
func (l *Ledger) Closes() (at time.Time, open bool) {
	if i := l.open(); i != nil {
		return i.At.Add(Gather), true
	}
	return at, false
}

// Next returns the oldest incident that a channel has to send.
func (l *Ledger) Next(channel string) (Incident, bool) {
	for _, i := range l.Outbox {
		if i.Closed && slices.Contains(i.Pending, channel) {
			return i, true
		}
	}
	return Incident{}, false
}

// Sent records that a channel has sent an incident.
func (l *Ledger) Sent(id, channel string) {
	for i := range l.Outbox {
		if in := &l.Outbox[i]; in.ID == id {
			in.Pending = slices.DeleteFunc(in.Pending, func(c string) bool { return c == channel })
		}
	}
	l.Outbox = slices.DeleteFunc(l.Outbox, func(i Incident) bool { return i.Closed && len(i.Pending) == 0 })
	if _, more := l.Next(channel); !more {
		delete(l.Failed, channel)
	}
}

// NotSent records that a node has failed to send through a channel. That ends its turn.
func (l *Ledger) NotSent(node, channel string) {
	if l.Failed == nil {
		l.Failed = map[string][]string{}
	}
	others := slices.DeleteFunc(slices.Clone(l.Failed[channel]), func(n string) bool { return n == node })
	l.Failed[channel] = append(others, node)
}

// HasTurn reports whether s.Self is the node to send through one of its channels now. Sender has
// the first turn. After a failure, the managers with that channel take turns until one succeeds,
// because the fault may lie with one host. Only one tries at a time, so a message is sent once.
func (l *Ledger) HasTurn(s health.Snapshot, channel string) bool {
	failed := l.Failed[channel]
	if len(failed) == 0 {
		return Sender(s) == s.Self
	}
	return !slices.ContainsFunc(s.Nodes, func(n health.Node) bool {
		comesFirst := cmp.Or(slices.Index(failed, n.Name)-slices.Index(failed, s.Self), cmp.Compare(n.Name, s.Self)) < 0
		return comesFirst && isManagerWithConsul(n) && slices.Contains(n.Report.Vitals.Channels, channel)
	})
}

func (l *Ledger) add(in Input, n Notice) {
	if l.open() == nil {
		l.begin(in)
	}
	n.ID, n.At, n.Minority = l.newID(in.At), in.At, in.CutOff != ""
	l.open().Notices = append(l.open().Notices, n)
}

func (l *Ledger) begin(in Input) {
	l.LastIncidentAt = in.At
	l.Outbox = append(l.Outbox, Incident{ID: l.newID(in.At), At: in.At, Pending: slices.Clone(in.Channels)})
}

// newID returns an ID that sorts by time, like that of an event.
func (l *Ledger) newID(at time.Time) string {
	l.Count++
	return fmt.Sprintf("%016x-%08x", at.UnixNano(), l.Count)
}

func (l *Ledger) open() *Incident {
	if last := len(l.Outbox) - 1; last >= 0 && !l.Outbox[last].Closed {
		return &l.Outbox[last]
	}
	return nil
}

// close closes the open incident when its time is over, and drops those that are too old. Another
// node may have begun them, with another clock.
func (l *Ledger) close(now time.Time) {
	if open := l.open(); open != nil && now.Sub(open.At).Abs() >= Gather {
		open.Closed = true
	}
	l.Outbox = slices.DeleteFunc(l.Outbox, func(i Incident) bool { return now.Sub(i.At) > maxAge || i.Closed && len(i.Pending) == 0 })
	for len(l.Outbox) > maxIncidents {
		i := l.mostRepeated()
		l.Outbox = slices.Delete(l.Outbox, i, i+1)
	}
}

// mostRepeated returns the index of the incident to drop: the one whose rarest notice recurs most
// often in later incidents, or else the oldest. So a node that keeps raising alarms does not
// displace other incidents, and the last notice of an alarm goes last. It looks only at the older
// half, because a channel that works may not have sent the newest.
func (l *Ledger) mostRepeated() (index int) {
	counts := map[string]int{}
	for _, i := range l.Outbox {
		for _, key := range i.keys() {
			counts[key]++
		}
	}
	most := 0
	for at, i := range l.Outbox[:len(l.Outbox)/2] {
		for _, key := range i.keys() {
			counts[key]-- // leaves those of later incidents
		}
		if rarest := slices.MinFunc(i.keys(), func(a, b string) int { return counts[a] - counts[b] }); counts[rarest] > most {
			index, most = at, counts[rarest]
		}
	}
	return index
}

// keys returns the keys of the incident's notices. All reminders share one.
func (i Incident) keys() (keys []string) {
	if len(i.Notices) == 0 {
		return []string{"reminder"}
	}
	for _, n := range i.Notices {
		keys = append(keys, n.key())
	}
	return keys
}
