package replica

import (
	"maps"
	"math"
	"slices"
	"time"
)

// This file keeps a removal behind the additions and changes that were made before it. The active
// node confirms a removal only when those are in its index, and every node announces them first.
// So the order in which announcements arrive is enough.

// stuckFor is how long a file that cannot be fetched delays removals.
const stuckFor = time.Minute

// order is the state for all peers.
type order struct {
	received uint64               // counts the announcements; the count is their position
	failing  map[string]time.Time // since when the steps for a name fail
	skipped  set                  // failing names that delay no removal
}

// backlog holds the additions and changes of one peer that this node has yet to take.
type backlog struct {
	files map[string]missing
	gaps  []gap
	limit uint64 // caches removalLimit; zero: unknown
	first string // the name that set the last limit
}

// missing is a name in a backlog.
type missing struct {
	position  uint64    // no announcement before it is missing
	withdrawn time.Time // when the peer announced an unconfirmed removal of it; zero: it has not
}

// gap is the life of a file that was deleted before this node had it. Its data may have moved to a
// newer file, so the removals in between wait for everything before its end.
type gap struct{ from, to uint64 }

// noteReceived updates the backlog after an announcement, and returns the position of that.
func (p *Peer) noteReceived(mine, theirs *Entry, now time.Time) uint64 {
	p.local.order.received++
	b, position := &p.backlog, p.local.order.received
	m, known := b.files[theirs.Name]
	switch {
	case theirs.State == Present && mine.lacks(theirs):
		if !known {
			m.position = position
		}
		b.files[theirs.Name] = missing{position: m.position}
	case known && theirs.State == Removing:
		b.files[theirs.Name] = missing{m.position, now}
	case known && theirs.State == Deleted:
		b.gaps = append(b.gaps, gap{m.position, position})
		fallthrough
	default:
		delete(b.files, theirs.Name)
	}
	p.local.resetLimits()
	return position
}

// noteStored updates the backlog after a local change. A file that has changed again meanwhile
// delays only the removals that arrived after its step was decided.
func (b *backlog) noteStored(mine, theirs *Entry) {
	switch m, known := b.files[mine.Name]; {
	case !known:
	case !mine.includes(theirs):
		m.position = max(m.position, mine.decidedAt+1)
		b.files[mine.Name] = m
	default:
		delete(b.files, mine.Name)
	}
	b.limit = 0
}

func (r *Replica) resetLimits() {
	for _, p := range r.peers {
		p.backlog.limit = 0
	}
}

// isTooEarly reports whether a step is a removal that must wait for other files. That includes a
// name that this node lacks, because other nodes may take the removal from this one.
func (r *Replica) isTooEarly(s Step) bool {
	if s.New == nil || s.New.State != Deleted || s.Peer == "" {
		return false
	}
	p := r.Peer(s.Peer)
	b, position := &p.backlog, p.differences[s.Source].position
	if b.limit == 0 {
		// Every announcement resets the limit, and a large backlog is slow to search.
		if m, known := b.files[b.first]; known && m.position <= position && r.delaysRemovals(b.first, m) {
			return true
		}
		b.limit = p.removalLimit()
	}
	return position >= b.limit
}

func (r *Replica) delaysRemovals(name string, m missing) bool {
	return !m.withdrawn.IsZero() || r.waitsForWriter(name) || r.isFetchable(name)
}

// mayOvertake reports whether the peer's removals may be taken before files that were written
// earlier, because those fail to arrive.
func (p *Peer) mayOvertake() bool { return len(p.backlog.files) > 0 && len(p.local.order.skipped) > 0 }

// removalLimit returns the position from which the peer's removals must wait.
func (p *Peer) removalLimit() uint64 {
	b, limit := &p.backlog, uint64(math.MaxUint64)
	for name, m := range b.files {
		if m.position < limit && p.local.delaysRemovals(name, m) {
			limit, b.first = m.position, name
		}
	}
	b.gaps = slices.DeleteFunc(b.gaps, func(g gap) bool { return g.to < limit })
	for _, g := range b.gaps {
		limit = min(limit, g.from)
	}
	return limit
}

// isFetchable reports whether a name can arrive now. One that cannot may itself wait for a removal,
// as a file does that takes the place of a directory.
func (r *Replica) isFetchable(name string) bool {
	e := r.nextStep(name).New
	if e == nil || e.State != Present {
		return false
	}
	_, skipped := r.order.skipped[e.Name]
	return !skipped
}

// NoteFailure records that the step for a name has failed. If the cause is local, removals stop
// waiting for the name at once: a full disk may need them. Otherwise they stop after stuckFor.
func (r *Replica) NoteFailure(name string, local bool, now time.Time) {
	if _, known := r.order.failing[name]; !known {
		r.order.failing[name] = now
	}
	if local || now.Sub(r.order.failing[name]) >= stuckFor {
		r.order.skipped.put(name, true)
		r.resetLimits()
	}
}

// ExpireBacklogs stops waiting for files whose removal stays unconfirmed, as in a hold. It also
// frees what the backlogs no longer need. The caller calls it regularly.
func (r *Replica) ExpireBacklogs(now time.Time) {
	for _, p := range r.peers {
		maps.DeleteFunc(p.backlog.files, func(_ string, m missing) bool {
			return !m.withdrawn.IsZero() && now.Sub(m.withdrawn) >= stuckFor
		})
		if len(p.backlog.files) == 0 {
			p.backlog = backlog{files: map[string]missing{}} // a map never shrinks
		}
	}
	r.resetLimits()
}
