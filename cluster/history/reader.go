package history

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
)

// reader builds a Change from the events in a window.
type reader struct {
	window
	*Change
	first     time.Time // the first sign of the change
	handOver  cluster.HandOver
	peerCause string // the cause according to another node
	ownCause  string // the cause according to the old active node

	partition []Sighting // what nodes have said about a partition since they last followed
}

func (r *reader) readEvent(e cluster.Event) error {
	if e.Epoch > r.before && e.Epoch <= r.epoch {
		if err := r.readProgress(e); err != nil {
			return err
		}
	}
	begun := !e.At.Before(r.after)
	if begun && e.Epoch <= r.epoch {
		if err := r.readCause(e); err != nil {
			return err
		}
	}
	if begun && (r.until.IsZero() || e.At.Before(r.until)) {
		return r.readReturn(e)
	}
	return nil
}

// readProgress reads the events of the election and of the winner's promotion.
func (r *reader) readProgress(e cluster.Event) error {
	_, done := r.At(Writable)
	switch {
	case e.Kind == cluster.EventElected:
		return r.readElection(e)
	case e.Epoch != r.epoch || e.Node != r.winner && r.winner != "":
	case e.Kind == cluster.EventLock && !done:
		r.step(Locked, e)
	case e.Kind == cluster.EventPromoted && !done:
		r.step(Promoted, e)
		return json.Unmarshal(e.Data, &r.Start)
	case e.Kind == cluster.EventWritable && !done:
		r.step(Writable, e)
		return json.Unmarshal(e.Data, &r.Quorum)
	}
	return nil
}

func (r *reader) readElection(e cluster.Event) error {
	var d election.Record
	if err := json.Unmarshal(e.Data, &d); err != nil {
		return err
	}
	if r.From == "" {
		r.From = d.From
	}
	r.noteSign(d.Detected)
	if e.Epoch != r.epoch {
		r.Attempts = append(r.Attempts, Attempt{e.Epoch, d.Winner, electionReason(e.Message)})
		return nil
	}
	r.By, r.Reason, r.Answers, r.Rejected, r.Silent = e.Node, electionReason(e.Message), d.Answers, d.Rejected, d.Silent
	slices.SortFunc(r.Answers, func(a, b election.Answer) int { return strings.Compare(a.Node, b.Node) })
	r.step(Elected, e)
	return nil
}

// readCause reads the events that show why the old active node was lost. If that node recovers, the
// events so far belong to an earlier incident and are discarded.
func (r *reader) readCause(e cluster.Event) error {
	if _, done := r.At(Writable); done {
		return nil
	}
	switch e.Kind {
	case cluster.EventLost:
		var d cluster.Loss
		if err := json.Unmarshal(e.Data, &d); err != nil {
			return err
		}
		r.peerCause = d.Why
		r.addSighting(e, d.Seen, d.Why)
	case cluster.EventHandOver:
		if err := json.Unmarshal(e.Data, &r.handOver); err != nil && len(e.Data) > 0 {
			return err
		}
		r.addSighting(e, e.At, e.Message)
	case cluster.EventState:
		var d cluster.StateChange
		if err := json.Unmarshal(e.Data, &d); err != nil {
			return err
		}
		if e.Node == r.old && d.To == cluster.Active {
			r.discardCause()
		} else if e.Node == r.old && (d.From == cluster.Active || d.From == cluster.Paused) {
			r.ownCause = d.Detail
			r.addSighting(e, e.At, strings.TrimSuffix(e.Message+" ("+d.Detail+")", " ()"))
		}
	case cluster.EventLock: // the events of the previous change may have been trimmed
		if e.Epoch == r.before || r.before == 0 && e.Epoch < r.firstEpoch {
			r.discardCause()
		}
	case cluster.EventHeal, cluster.EventVerdict, cluster.EventMinority:
		r.partition = append(r.partition, Sighting{e.Node, e.At, e.Message})
	case cluster.EventFollowing:
		if e.Epoch == r.before {
			r.partition = slices.DeleteFunc(r.partition, func(s Sighting) bool { return s.Node == e.Node })
		}
	case cluster.EventCatchUp:
		r.Seen = append(r.Seen, Sighting{e.Node, e.At, e.Message})
	}
	return nil
}

func (r *reader) discardCause() {
	r.Seen, r.partition, r.first, r.peerCause, r.ownCause, r.handOver = nil, nil, time.Time{}, "", "", cluster.HandOver{}
}

func (r *reader) addSighting(e cluster.Event, at time.Time, what string) {
	r.Seen = append(r.Seen, Sighting{e.Node, at, what})
	r.noteSign(at)
}

func (r *reader) noteSign(at time.Time) {
	if r.first.IsZero() || at.Before(r.first) {
		r.first = at
	}
}

// readReturn reads how the other nodes became standbys, and when the winner became active.
func (r *reader) readReturn(e cluster.Event) error {
	if e.Node == r.winner {
		if e.Kind == cluster.EventState && e.Epoch == r.epoch {
			var d cluster.StateChange
			if err := json.Unmarshal(e.Data, &d); err != nil {
				return err
			}
			if _, done := r.At(Active); d.To == cluster.Active && !done {
				r.step(Active, e)
			}
		}
		return nil
	}
	switch e.Kind {
	case cluster.EventRewind, cluster.EventClone:
		if e.Epoch >= r.epoch {
			ret := r.returnOf(e.Node)
			ret.How, ret.Began = e.Kind, e.At
		}
	case cluster.EventFollowing:
		if e.Epoch == r.epoch && !slices.ContainsFunc(r.Steps, func(s Step) bool { return s.Name == Following && s.Node == e.Node }) {
			r.Steps = append(r.Steps, Step{Name: Following, Node: e.Node, At: e.At})
		}
	case cluster.EventState:
		var d cluster.StateChange
		if err := json.Unmarshal(e.Data, &d); err != nil {
			return err
		}
		ret := r.returnOf(e.Node)
		ret.Standby = time.Time{}
		if d.To == cluster.Standby {
			ret.Standby = e.At
		}
	}
	return nil
}

func (r *reader) returnOf(node string) *Return {
	for i := range r.Returns {
		if r.Returns[i].Node == node {
			return &r.Returns[i]
		}
	}
	r.Returns = append(r.Returns, Return{Node: node})
	return &r.Returns[len(r.Returns)-1]
}

// step records a step. If the step was repeated, the last attempt counts.
func (r *reader) step(name string, e cluster.Event) {
	node := e.Node
	if name == Elected && r.winner != "" {
		node = r.winner
	}
	for i, s := range r.Steps {
		if s.Name == name {
			r.Steps[i] = Step{Name: name, Node: node, At: e.At}
			return
		}
	}
	r.Steps = append(r.Steps, Step{Name: name, Node: node, At: e.At})
}

func (r *reader) finish() {
	r.Seen = append(r.Seen, r.partition...)
	fromRejected := slices.ContainsFunc(r.Rejected, func(p election.Rejected) bool { return p.Node == r.From })
	r.Asked = r.By != "" && r.By == r.From && (r.handOver.Why != "" || fromRejected && r.peerCause == "")
	switch {
	case r.Asked:
		r.Why, r.Manual = cmp.Or(r.handOver.Why, r.From+" handed over"), r.handOver.Manual
	case r.From == "":
		r.Why = "no node was active before"
	default:
		r.Why = cmp.Or(r.peerCause, prefixed(r.From+": ", r.ownCause),
			prefixed(r.From+" began a hand-over but elected no successor: ", r.handOver.Why),
			"no event shows why "+r.From+" is no longer active")
	}
	if !r.first.IsZero() {
		who := r.By
		for _, s := range r.Seen {
			if s.At.Equal(r.first) {
				who = s.Node
			}
		}
		r.Steps = slices.Insert(r.Steps, 0, Step{Name: Detected, Node: who, At: r.first})
	}
	if len(r.Steps) == 0 {
		return
	}
	slices.SortStableFunc(r.Seen, func(a, b Sighting) int { return a.At.Compare(b.At) })
	setOffsets(r.Steps)
	if at, ok := r.At(Writable); ok && r.From != "" {
		r.OutageMs = at.Sub(r.Steps[0].At).Milliseconds()
	}
}

func setOffsets(steps []Step) {
	for i := range steps {
		steps[i].SinceMs = steps[i].At.Sub(steps[0].At).Milliseconds()
	}
}

func prefixed(prefix, text string) string {
	if text == "" {
		return ""
	}
	return prefix + text
}

// electionReason extracts REASON from the message "NODE is to be active: REASON".
func electionReason(message string) string {
	if _, reason, ok := strings.Cut(message, " is to be active: "); ok {
		return reason
	}
	return message
}
