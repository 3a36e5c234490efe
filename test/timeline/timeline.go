// Package timeline renders a change of the active node: what was detected, which nodes answered,
// which one won and why, and when writes resumed. Times are in milliseconds since the fault.
package timeline

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
)

// Fault is a fault that was injected into a cluster.
type Fault struct {
	Title     string
	At        time.Time // just before the injection
	Active    string    // the active node at that time
	Epoch     cluster.Epoch
	Restarted time.Time // when the node was restarted; zero if it restarted by itself
}

// Change is one change of the active node, with the fault that caused it.
type Change struct {
	Fault Fault
	history.Change
	Wasted int // earlier elections whose winner did not become writable
	Later  int // later, unexpected elections
}

// Read finds the change that followed a fault. The events must be oldest first, and until is the
// time of the next fault. Unrelated events are ignored. An error means that an event is malformed.
func Read(f Fault, events []cluster.Event, until time.Time) (Change, error) {
	c := Change{Fault: f}
	changes, err := history.Changes(events)
	if err != nil {
		return c, fmt.Errorf("read the events: %w", err)
	}
	for _, h := range changes {
		if at, ok := h.At(history.Writable); ok && h.Epoch > f.Epoch && at.Before(until) {
			c.Change = h
			break
		}
	}
	for _, e := range events {
		if e.Kind != cluster.EventElected || e.At.Before(f.At) || !e.At.Before(until) {
			continue
		}
		if c.Winner == "" || e.Epoch < c.Epoch {
			c.Wasted++
		} else if e.Epoch > c.Epoch {
			c.Later++
		}
	}
	// These steps come after the outage, so the waterfall omits them.
	c.Steps = slices.DeleteFunc(c.Steps, func(s history.Step) bool { return s.Name == history.Active || s.Name == history.Following })
	return c, nil
}

// Since returns the time from the fault to a step, and reports whether the step happened.
func (c Change) Since(step string) (time.Duration, bool) {
	at, ok := c.At(step)
	return at.Sub(c.Fault.At), ok
}
