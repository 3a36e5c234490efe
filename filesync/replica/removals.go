package replica

import (
	"slices"
	"time"
)

// A mass removal takes more than a tenth of a folder's files, or more than maxRemovals, within
// removalWindow. Up to minRemovals never count, or every removal in a small folder would.
const (
	minRemovals   = 10
	maxRemovals   = 1000
	removalWindow = time.Minute
)

// Removals are judged together when they have paused for removalPause, and after removalDelay at
// the latest. So no part of a quick rm -r reaches the other nodes.
const (
	removalPause = time.Second
	removalDelay = 5 * time.Second
)

// removals tracks the entries in state Removing.
type removals struct {
	names       set
	first, last time.Time   // of the changes since the last judgement; zero: none
	confirmed   []time.Time // one for each file within removalWindow
	held        int         // files that wait for an operator
}

func (m *removals) track(e *Entry, now time.Time) {
	if _, was := m.names[e.Name]; !was && e.State != Removing {
		return
	}
	m.names.put(e.Name, e.State == Removing)
	if m.first.IsZero() {
		m.first = now
	}
	m.last = now
	if len(m.names) == 0 {
		m.first, m.held = time.Time{}, 0
	}
}

// RemovalsDue reports whether it is time for JudgeRemovals.
func (r *Replica) RemovalsDue(now time.Time) bool {
	m := &r.removals
	if m.first.IsZero() {
		return r.IsActive() && len(m.names) > 0 && m.held == 0
	}
	return r.IsActive() && (now.Sub(m.last) >= removalPause || now.Sub(m.first) >= removalDelay)
}

// JudgeRemovals confirms the removals on the active node, unless they are a mass removal. That is
// held, with all later removals, until an operator decides. The caller stores the result with Put.
func (r *Replica) JudgeRemovals(now time.Time) []*Entry {
	m := &r.removals
	if !r.IsActive() {
		return nil
	}
	if r.AllowMassRemoval {
		return r.ConfirmRemovals()
	}
	m.first = time.Time{}
	m.confirmed = slices.DeleteFunc(m.confirmed, func(at time.Time) bool { return now.Sub(at) > removalWindow })
	files := r.removedFiles()
	total := files + len(m.confirmed)
	mass := total > maxRemovals || total > minRemovals && total*10 > r.files+total
	var unmarked []*Entry
	for _, name := range m.names.sorted() {
		if e := *r.Get(name); !e.Held {
			e.Held = true
			unmarked = append(unmarked, &e)
		}
	}
	if alreadyHeld := len(unmarked) < len(m.names); files > 0 && (mass || alreadyHeld) {
		m.held = files
		return unmarked
	}
	m.confirmed = append(m.confirmed, slices.Repeat([]time.Time{now}, files)...)
	return r.ConfirmRemovals()
}

// removedFiles counts the files in state Removing, except those that were only renamed.
func (r *Replica) removedFiles() (n int) {
	gone := map[uint64]*Entry{}
	for name := range r.removals.names {
		if e := r.Get(name); e.Kind != Dir {
			gone[e.Inode] = e
			n++
		}
	}
	if n == 0 {
		return 0
	}
	for e := range r.All() {
		if old := gone[e.Inode]; old != nil && e.State == Present && e.identity() == old.identity() {
			delete(gone, e.Inode)
			n--
		}
	}
	return n
}

// Held returns the number of files whose removal waits for an operator.
func (r *Replica) Held() int { return r.removals.held }

// ConfirmRemovals returns the entries that make the other nodes delete the removed files.
func (r *Replica) ConfirmRemovals() (list []*Entry) {
	for _, name := range r.removals.names.sorted() {
		list = append(list, &Entry{Name: name, State: Deleted, Version: r.nextVersion(r.Get(name))})
	}
	return list
}

// RefuseRemovals returns the entries that make this node fetch the removed files again.
func (r *Replica) RefuseRemovals() (list []*Entry) {
	for _, name := range r.removals.names.sorted() {
		list = append(list, &Entry{Name: name})
	}
	return list
}
