// Package history turns a cluster's events into one record per change of the active node. A record
// shows which nodes noticed the failure, who answered the election with which position, who won or
// was rejected and why, and when each step happened. A Report presents the record.
package history

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// The names of the steps, in order.
const (
	Detected  = "detected" // first sign of the failure, or the request to hand over
	Elected   = "elected"
	Locked    = "locked"
	Promoted  = "promoted"
	Writable  = "writable"
	Active    = "active"    // the leader units are started
	Following = "following" // a standby streams from the new active node
)

// Step is one step of a change. At is read from the clock of the node that recorded it.
type Step struct {
	Name    string    `json:"name"`
	Node    string    `json:"node"`
	At      time.Time `json:"at"`
	SinceMs int64     `json:"since_ms"` // since the first step
}

// Sighting is one node's observation about the loss of the old active node.
type Sighting struct {
	Node string    `json:"node"`
	At   time.Time `json:"at"`
	What string    `json:"what"`
}

// Return describes how a node became a standby of the new active node.
type Return struct {
	Node    string    `json:"node"`
	How     string    `json:"how,omitempty"` // "rewind" or "clone"; empty if it just followed
	Began   time.Time `json:"began,omitzero"`
	Standby time.Time `json:"standby,omitzero"` // zero if it has not returned
}

// Attempt is an election whose winner did not become writable.
type Attempt struct {
	Epoch  cluster.Epoch `json:"epoch"`
	Winner string        `json:"winner"`
	Reason string        `json:"reason"`
}

// Change is one change of the active node.
type Change struct {
	Epoch    cluster.Epoch       `json:"epoch"`            // the winner's epoch
	From     string              `json:"from,omitempty"`   // the old active node, if any
	Winner   string              `json:"winner,omitempty"` // empty until a node is writable
	Asked    bool                `json:"handed_over"`      // From handed over
	Manual   bool                `json:"manual,omitempty"` // because of an operator's command
	Why      string              `json:"why"`              // why From is no longer active
	Seen     []Sighting          `json:"seen,omitempty"`
	By       string              `json:"by,omitempty"` // the node that ran the election
	Reason   string              `json:"reason,omitempty"`
	Answers  []election.Answer   `json:"answers,omitempty"` // sorted by node
	Rejected []election.Rejected `json:"rejected,omitempty"`
	Silent   []election.Rejected `json:"silent,omitempty"` // nodes that did not answer, and why
	Attempts []Attempt           `json:"attempts,omitempty"`
	Steps    []Step              `json:"steps"`
	Start    wal.Position        `json:"start,omitzero"`  // where the new timeline began
	Quorum   cluster.Quorum      `json:"quorum,omitzero"` // who confirms commits from then on
	Returns  []Return            `json:"returns,omitempty"`
	OutageMs int64               `json:"outage_ms"` // Detected to Writable; clients may wait longer
}

// At returns when a step first happened, and whether it did.
func (c Change) At(step string) (time.Time, bool) {
	for _, s := range c.Steps {
		if s.Name == step {
			return s.At, true
		}
	}
	return time.Time{}, false
}

// Began returns the time of the first step, or zero.
func (c Change) Began() time.Time {
	if len(c.Steps) == 0 {
		return time.Time{}
	}
	return c.Steps[0].At
}

// Merge joins archived changes with those from the retained events, oldest first. The oldest
// events may be gone and the newest not archived yet, so the record with more steps wins.
func Merge(archived, recent []Change) []Change {
	all := slices.Clone(archived)
	for _, c := range recent {
		i, found := slices.BinarySearchFunc(all, c.Epoch, func(a Change, e cluster.Epoch) int { return cmp.Compare(a.Epoch, e) })
		switch {
		case !found:
			all = slices.Insert(all, i, c)
		case len(c.Steps) >= len(all[i].Steps) && len(c.Seen) >= len(all[i].Seen):
			all[i] = c
		}
	}
	return all
}

// Fate returns "elected" for the winner, the reason for a rejected candidate, and otherwise "".
func (c Change) Fate(node string) string {
	if node == c.Winner {
		return "elected"
	}
	for _, p := range c.Rejected {
		if p.Node == node {
			return p.Reason
		}
	}
	return ""
}

// Return returns how a node became a standby again. Its Standby is zero if the node has not.
func (c Change) Return(node string) Return {
	for _, r := range c.Returns {
		if r.Node == node {
			return r
		}
	}
	return Return{Node: node}
}

// Changes returns the changes of the active node, oldest first. The events must be in order. The
// last change may be incomplete. Malformed events are skipped and reported in the error, and the
// result is still valid.
func Changes(events []cluster.Event) ([]Change, error) {
	var failed []error
	windows := split(events)
	changes := make([]Change, 0, len(windows))
	for i, w := range windows {
		if i+1 < len(windows) {
			w.until = windows[i+1].elected
		}
		c, err := w.read(events)
		changes = append(changes, c)
		failed = append(failed, err)
	}
	return changes, errors.Join(failed...)
}

// window locates the events of one change.
type window struct {
	before  cluster.Epoch // epoch of the previous change; zero if unknown
	old     string        // winner of the previous change
	after   time.Time     // when the previous change ended
	epoch   cluster.Epoch
	winner  string
	elected time.Time // when the first election of this change began
	until   time.Time // when the next change's election began; zero if none
}

// split returns a window for each epoch in which a node became writable. It adds one for the last
// election if its winner is not writable yet.
func split(events []cluster.Event) (list []window) {
	var pending window
	var last window
	for _, e := range events {
		switch {
		case e.Kind == cluster.EventElected && e.Epoch > last.epoch:
			var d election.Record
			if pending.elected.IsZero() {
				pending.elected = e.At
				if json.Unmarshal(e.Data, &d) == nil && !d.Detected.IsZero() {
					pending.elected = d.Detected
				}
			}
			pending.epoch = e.Epoch
		case e.Kind == cluster.EventWritable && e.Epoch > last.epoch:
			w := window{before: last.epoch, old: last.winner, after: last.after, epoch: e.Epoch, winner: e.Node, elected: pending.elected}
			if w.elected.IsZero() {
				w.elected = e.At
			}
			list = append(list, w)
			last, pending = window{epoch: e.Epoch, winner: e.Node, after: e.At}, window{}
		}
	}
	if pending.epoch > last.epoch {
		pending.before, pending.old, pending.after = last.epoch, last.winner, last.after
		list = append(list, pending)
	}
	return list
}

func (w window) read(events []cluster.Event) (Change, error) {
	c := Change{Epoch: w.epoch, From: w.old, Winner: w.winner}
	r := reader{window: w, Change: &c}
	var failed []error
	for _, e := range events {
		if err := r.readEvent(e); err != nil {
			failed = append(failed, fmt.Errorf("read event %s of kind %s: %w", e.ID, e.Kind, err))
		}
	}
	r.finish()
	return c, errors.Join(failed...)
}

// reader builds a Change from the events in a window.
type reader struct {
	window
	*Change
	first     time.Time // the first sign of the change
	handOver  cluster.HandOver
	peerCause string // the cause according to another node
	ownCause  string // the cause according to the old active node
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
	case cluster.EventLock:
		if e.Epoch == r.before {
			r.discardCause()
		}
	case cluster.EventHeal, cluster.EventVerdict, cluster.EventMinority, cluster.EventCatchUp:
		r.Seen = append(r.Seen, Sighting{e.Node, e.At, e.Message})
	}
	return nil
}

func (r *reader) discardCause() {
	r.Seen, r.first, r.peerCause, r.ownCause, r.handOver = nil, time.Time{}, "", "", cluster.HandOver{}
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
	fromRejected := slices.ContainsFunc(r.Rejected, func(p election.Rejected) bool { return p.Node == r.From })
	r.Asked = r.By != "" && r.By == r.From && (r.handOver.Why != "" || fromRejected && r.peerCause == "")
	switch {
	case r.Asked:
		r.Why, r.Manual = cmp.Or(r.handOver.Why, r.From+" handed over"), r.handOver.Manual
	case r.From == "":
		r.Why = "no node was active before"
	default:
		r.Why = cmp.Or(r.peerCause, prefixed(r.From+": ", r.ownCause), prefixed(r.From+" began a hand-over but elected no successor: ", r.handOver.Why),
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
