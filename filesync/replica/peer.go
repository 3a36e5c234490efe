package replica

import (
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Peer is what this node knows about the index of another member. It stores only the differences:
// for every other name, the peer has announced the version that this node has.
type Peer struct {
	Name   string
	Runner bool // nothing is ever taken from a runner

	local       *Replica
	differences map[string]difference
	backlog     backlog
	unsent      []*Entry // the result of Unsent; nil after a change
	unannounced set      // nil while disconnected
	ready       bool     // connected, its folder works, and its whole index has arrived
	compared    bool     // it has been ready since it last connected

	dropped map[identity]bool // see noteDropped
}

type difference struct {
	mine, theirs *Entry
	since        time.Time // when the node that is behind last made progress with this name
	position     uint64    // of the announcement of theirs
}

// Connect starts over with a peer. Both sides then announce their whole index, so nothing that
// happened to either of them meanwhile can go unnoticed.
func (r *Replica) Connect(name string, runner bool, now time.Time) {
	r.Forget(name)
	p := &Peer{Name: name, Runner: runner, local: r, differences: map[string]difference{}, unannounced: set{}}
	p.backlog.files = map[string]missing{}
	for e := range r.All() {
		p.localChange(absent, e, now)
	}
	r.peers = append(r.peers, p)
	slices.SortFunc(r.peers, func(a, b *Peer) int { return strings.Compare(a.Name, b.Name) })
}

// Forget drops a peer that is no longer a member.
func (r *Replica) Forget(name string) {
	r.peers = slices.DeleteFunc(r.peers, func(p *Peer) bool { return p.Name == name })
}

// Peers returns the members that have connected since the start.
func (r *Replica) Peers() []*Peer { return r.peers }

// Peer returns one of Peers, or nil.
func (r *Replica) Peer(name string) *Peer {
	for _, p := range r.peers {
		if p.Name == name {
			return p
		}
	}
	return nil
}

// Disconnect ends the exchange. The differences stay, so that reports can say what is missing.
func (p *Peer) Disconnect() {
	p.unannounced = nil
	p.SetReady(false)
}

// SetReady records whether the peer's folder works and its whole index has arrived.
func (p *Peer) SetReady(ready bool) {
	if p.ready != ready {
		p.ready, p.compared = ready, true
		p.local.reconsider()
	}
}

// Ready reports whether files can be exchanged with the peer now. p may be nil.
func (p *Peer) Ready() bool { return p != nil && p.ready }

// Compared reports whether the peer's index is known, even if it is offline now. p may be nil.
func (p *Peer) Compared() bool { return p != nil && p.compared }

// Receive records an entry that the peer has announced.
func (p *Peer) Receive(e *Entry, now time.Time) {
	d, differed := p.differences[e.Name]
	if !differed || !d.mine.lacks(d.theirs) {
		d.since = now
	}
	d.mine, d.theirs = p.local.Get(e.Name), e
	d.position = p.noteReceived(d.mine, e, now)
	p.store(e.Name, d)
	p.local.todo.put(e.Name, true)
	p.local.noteIncoming(e.Name) // Decide may see the new file under its old name before the next Todo
	if !p.Runner {
		p.local.raiseCounter(e)
	}
}

func (p *Peer) localChange(old, e *Entry, now time.Time) {
	d, differed := p.differences[e.Name]
	if !differed {
		d.theirs = old
	}
	if !d.theirs.lacks(old) {
		d.since = now
	}
	d.mine = e
	p.backlog.noteStored(e, d.theirs)
	p.store(e.Name, d)
	if p.unannounced != nil {
		p.unannounced.put(e.Name, true)
	}
}

func (p *Peer) store(name string, d difference) {
	p.unsent = nil
	if !d.mine.sameVersion(d.theirs) {
		p.differences[name] = d
		p.noteDropped(d)
		return
	}
	delete(p.differences, name)
	if len(p.differences) == 0 {
		p.differences, p.dropped = map[string]difference{}, nil // a map never shrinks
	}
}

// noteDropped records a file of the peer that the application has removed or overwritten here,
// until this node has caught up with that peer. The peer's entry itself does not last that long.
func (p *Peer) noteDropped(d difference) {
	mine, theirs := d.mine, d.theirs
	isGone := mine.Written != 0 && (mine.State != Present || !mine.SameData(theirs.Content))
	catchesUp := !p.compared || len(p.backlog.files) > 0
	if isGone && catchesUp && theirs.State == Present && theirs.Kind != Dir && !theirs.includes(mine) {
		if p.dropped == nil {
			p.dropped = map[identity]bool{}
		}
		p.dropped[theirs.identity()] = true
	}
}

// get returns what the peer last announced for a name.
func (p *Peer) get(name string) *Entry {
	if d, ok := p.differences[name]; ok {
		return d.theirs
	}
	return p.local.Get(name)
}

// Announcements returns the entries to send to the peer, each change once. Directories appear
// before their files and disappear after them.
func (p *Peer) Announcements() []*Entry {
	if len(p.unannounced) == 0 {
		return nil
	}
	var present, gone []*Entry
	for _, name := range p.unannounced.sorted() {
		switch e := p.local.Get(name); {
		case p.local.Withholds(name):
			gone = append(gone, &Entry{Name: name, State: Removing, Version: e.Version})
		case e.State == Present:
			present = append(present, e)
		case e.State == Absent:
			gone = append(gone, &Entry{Name: name})
		default:
			gone = append(gone, e)
		}
	}
	p.unannounced = set{}
	slices.Reverse(gone)
	return append(present, gone...)
}

// lacks reports whether the peer lacks an entry of this node; see isPartOfRemoval.
func (p *Peer) lacks(theirs, mine *Entry) bool {
	return theirs.lacks(mine) && !p.isPartOfRemoval(theirs, mine, p.get, p.local.Get)
}

// isPartOfRemoval reports whether e is a link or a deletion that cannot replace the directory old,
// because the removal of its files is unconfirmed. Like that removal, e then counts for no wait and
// no lag. A file always counts, because its data could get lost. behind and ahead read the indexes
// that have old and e.
func (p *Peer) isPartOfRemoval(old, e *Entry, behind, ahead func(name string) *Entry) bool {
	if old.IsDir() && (e.Kind == Symlink || e.State == Deleted) {
		for child := range p.local.dirs[e.Name] {
			if behind(child).State == Present && ahead(child).State == Removing {
				return true
			}
		}
	}
	return false
}

// Unsent returns this node's entries that the peer lacks. Callers share the list, and must not
// change it. So any number of waits costs only one walk for each change.
func (p *Peer) Unsent() []*Entry {
	if p.unsent != nil {
		return p.unsent
	}
	list := []*Entry{}
	for _, d := range p.differences {
		if p.lacks(d.theirs, d.mine) {
			list = append(list, d.mine)
		}
	}
	p.unsent = slices.Clip(list)
	return p.unsent
}

// OffersFiles reports whether this node can fetch a file from the peer that it lacks.
func (p *Peer) OffersFiles() bool {
	if !p.ready || p.Runner {
		return false
	}
	for _, d := range p.differences {
		if d.theirs.State == Present && d.mine.lacks(d.theirs) {
			return true
		}
	}
	return false
}

// Has reports whether the peer has an entry from Unsent by now, or no longer needs it.
func (p *Peer) Has(e *Entry) bool {
	theirs := p.get(e.Name)
	return !theirs.lacks(e) || !p.lacks(theirs, p.local.Get(e.Name))
}

// Lag returns what this node lacks of the peer's changes, and what the peer lacks of this node's.
func (p *Peer) Lag(now time.Time) (here, there cluster.FilesLag) {
	for _, d := range p.differences {
		lacks := d.mine.lacks(d.theirs) && !p.isPartOfRemoval(d.mine, d.theirs, p.local.Get, p.get)
		if lacks || d.theirs.Unversioned() && p.Name == p.local.active {
			here = here.Add(lagOf(d.theirs, now.Sub(d.since)))
		}
		if p.lacks(d.theirs, d.mine) {
			there = there.Add(lagOf(d.mine, now.Sub(d.since)))
		}
	}
	return here, there
}

func lagOf(e *Entry, age time.Duration) cluster.FilesLag {
	lag := cluster.FilesLag{Changes: 1, Oldest: e.Name, AgeMs: age.Milliseconds()}
	if e.State == Present && e.Kind != Dir {
		lag.Files, lag.Bytes = 1, e.Size
	}
	return lag
}
