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
	before     cluster.Epoch // epoch of the previous change; zero if unknown
	old        string        // winner of the previous change
	after      time.Time     // when the previous change ended
	epoch      cluster.Epoch
	firstEpoch cluster.Epoch // of the first election of this change; zero if unknown
	winner     string
	elected    time.Time // when the first election of this change began
	until      time.Time // when the next change's election began; zero if none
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
				pending.elected, pending.firstEpoch = e.At, e.Epoch
				if json.Unmarshal(e.Data, &d) == nil && !d.Detected.IsZero() {
					pending.elected = d.Detected
				}
			}
			pending.epoch = e.Epoch
		case e.Kind == cluster.EventWritable && e.Epoch > last.epoch:
			w := window{before: last.epoch, old: last.winner, after: last.after, epoch: e.Epoch, winner: e.Node, elected: pending.elected}
			w.firstEpoch = pending.firstEpoch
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
