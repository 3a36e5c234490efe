package replica

import (
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"
)

// Config is what never changes about a Replica.
type Config struct {
	Node   string
	Runner bool
	// ID names this process in version vectors. Every start uses a new one, so a node does not
	// reuse a version after its disk was restored from a snapshot.
	ID uint64
	// AllowMassRemoval confirms all removals without an operator.
	AllowMassRemoval bool
}

// Replica is this node's index of a folder, and how the index of each peer differs from it. It is
// not safe for concurrent use.
type Replica struct {
	Config
	active  string // the active node; empty: unknown
	alone   bool   // the cluster has no other manager
	oldCopy bool   // see SetOldCopy
	counter uint64 // the last value that ID has used in a version

	dirs        map[string]map[string]*Entry // by directory, then by name
	files       int                          // present entries that are no directories
	unversioned set
	conflicts   set
	removals    removals
	order       order
	minorities  minorities

	unknownOwners map[UnknownOwner]int // how many entries have each

	peers    []*Peer             // sorted by name
	todo     set                 // names for which Decide may have a step
	incoming map[identity]string // the names of files that are still to fetch
	unsent   map[string]set      // by name, the peers that did not deliver it
	open     set                 // files that a step must not replace; see NoteOpen
}

type set map[string]struct{}

func (s set) put(name string, member bool) {
	if member {
		s[name] = struct{}{}
	} else {
		delete(s, name)
	}
}

func (s set) sorted() []string { return slices.Sorted(maps.Keys(s)) }

// New returns an empty replica.
func New(c Config) *Replica {
	return &Replica{
		Config: c, dirs: map[string]map[string]*Entry{}, unknownOwners: map[UnknownOwner]int{},
		unversioned: set{}, conflicts: set{}, todo: set{}, incoming: map[identity]string{},
		unsent: map[string]set{}, open: set{}, minorities: minorities{withheld: set{}, disowned: set{}},
		removals: removals{names: set{}, found: recent{}, oldNames: set{}, confirmed: recent{}, early: recent{}},
		order:    order{failing: map[string]time.Time{}, skipped: set{}},
	}
}

// parent is path.Dir for names that are clean already.
func parent(name string) string {
	if i := strings.LastIndexByte(name, '/'); i >= 0 {
		return name[:i]
	}
	return "."
}

// Get returns the entry of a name. It is Absent, never nil, if there is none.
func (r *Replica) Get(name string) *Entry {
	if e, ok := r.dirs[parent(name)][name]; ok {
		return e
	}
	return absent
}

// Children returns the names that are present in a directory, in any order.
func (r *Replica) Children(dir string) (names []string) {
	for name, e := range r.dirs[dir] {
		if e.State == Present {
			names = append(names, name)
		}
	}
	return names
}

// Orphans returns the names that are present although their directory is not, in any order. A scan
// leaves them behind if it ends between two batches.
func (r *Replica) Orphans() (names []string) {
	for dir := range r.dirs {
		if dir != "." && !r.Get(dir).IsDir() {
			names = append(names, r.Children(dir)...)
		}
	}
	return names
}

// All yields every entry, in any order.
func (r *Replica) All() iter.Seq[*Entry] {
	return func(yield func(*Entry) bool) {
		for _, dir := range r.dirs {
			for _, e := range dir {
				if !yield(e) {
					return
				}
			}
		}
	}
}

// Conflicts returns the names of the conflict copies, sorted.
func (r *Replica) Conflicts() []string { return r.conflicts.sorted() }

// Unversioned counts the changes that were made on a standby and are not resolved yet.
func (r *Replica) Unversioned() int { return len(r.unversioned) }

// IsActive reports whether this node is the active node.
func (r *Replica) IsActive() bool { return r.active == r.Node }

// SetActive names the active node. An empty name means that it is unknown.
func (r *Replica) SetActive(node string) {
	if r.active != node {
		r.active = node
		r.reconsider()
	}
}

// SetAlone records whether this node is the only manager. It then waits for no other version of a
// suspect file.
func (r *Replica) SetAlone(alone bool) { r.alone = alone }

// SetOldCopy records whether the folder is an old copy that has not caught up. Its suspect files
// then get no version. The other managers may have old copies too, and a version would conflict
// with the newer file when a right disk returns.
func (r *Replica) SetOldCopy(oldCopy bool) { r.oldCopy = oldCopy }

// HasSuspects reports whether a file is suspect.
func (r *Replica) HasSuspects() bool {
	for name := range r.unversioned {
		if r.Get(name).Suspect {
			return true
		}
	}
	return false
}

// reconsider makes Todo list every name that is not the same everywhere.
func (r *Replica) reconsider() {
	clear(r.order.failing) // a lost connection may have been the cause
	clear(r.order.skipped)
	clear(r.unsent)
	clear(r.open)
	r.resetLimits()
	maps.Copy(r.todo, r.unversioned)
	maps.Copy(r.todo, r.removals.names)
	for _, p := range r.peers {
		for name := range p.differences {
			r.todo.put(name, true)
		}
	}
}

// Put stores an entry. The caller has made both the file and the entry durable, because peers
// take the announcement as proof that this node has the file.
func (r *Replica) Put(e *Entry, now time.Time) {
	old, dir := r.Get(e.Name), parent(e.Name)
	switch {
	case e.State == Absent:
		delete(r.dirs[dir], e.Name)
	case r.dirs[dir] == nil:
		r.dirs[dir] = map[string]*Entry{e.Name: e}
	default:
		r.dirs[dir][e.Name] = e
	}
	r.countOwner(old, -1)
	r.countOwner(e, +1)
	r.trackWithheld(e)
	r.unversioned.put(e.Name, e.Unversioned() || e.Drifted)
	if e.Drifted {
		r.todo.put(e.Name, true)
	}
	if old.sameVersion(e) {
		return
	}
	if !e.includes(old) {
		r.ID++ // this node has lost a version, so its later ones must not claim to include it
	}
	r.removals.noteFound(old, e, r.files, now)
	if old.State == Present && old.Kind != Dir {
		r.files--
	}
	if e.State == Present && e.Kind != Dir {
		r.files++
	}
	if r.incoming[e.identity()] == e.Name {
		delete(r.incoming, e.identity())
	}
	r.conflicts.put(e.Name, e.isConflictCopy())
	r.removals.track(e, now)
	delete(r.order.failing, e.Name)
	delete(r.order.skipped, e.Name)
	delete(r.unsent, e.Name)
	delete(r.open, e.Name)
	r.todo.put(e.Name, true)
	for _, p := range r.peers {
		p.localChange(old, e, now)
	}
}

func (r *Replica) countOwner(e *Entry, change int) {
	if owner, found := e.UnknownOwner(); found {
		if r.unknownOwners[owner] += change; r.unknownOwners[owner] == 0 {
			delete(r.unknownOwners, owner)
		}
	}
}

// UnknownOwners returns the owners for which files on this node have a number of another node.
func (r *Replica) UnknownOwners() []UnknownOwner { return slices.Collect(maps.Keys(r.unknownOwners)) }

// Author identifies who made a change that a scan finds.
type Author uint8

// The authors.
const (
	Stranger    Author = iota // the node is a standby; the change is reverted
	Application               // the node is or recently was active; the change spreads
	Either                    // the application, or else a stranger or a crash; both versions stay
	Latecomer                 // like Either, but over a successor's change, which may be a deletion
)

// Dated returns copies of the entries with Since set. A change of only the version or of the local
// fields keeps the former time. New content keeps the time that a scan has given it.
func (r *Replica) Dated(entries []*Entry, now time.Time) []*Entry {
	dated := make([]*Entry, len(entries))
	for i, entry := range entries {
		e, old := *entry, r.Get(entry.Name)
		if e.Since = old.Since; e.State != old.State || !e.Equal(old.Content) {
			e.Since = now.UnixNano()
			if e.State == Present && entry.Since != 0 {
				e.Since = min(e.Since, entry.Since)
			}
		}
		dated[i] = &e
	}
	return dated
}

// Found returns the entry for content that a scan found on disk.
func (r *Replica) Found(name string, c Content, by Author) *Entry {
	old := r.Get(name)
	e := &Entry{Name: name, State: Present, Content: c, Written: old.Written}
	switch {
	case old.State == Present && old.Equal(c):
		e.keepVersionOf(old)
	case by == Stranger && old.State == Present && old.final() && old.SameData(c):
		// The version stays, because this may be its only copy.
		e.keepVersionOf(old)
		e.Content, e.Drifted = old.Content, true
	case by == Latecomer, by == Either && (old.State == Present || old.State == Removing):
		r.ID++
		e.Version = r.nextVersion() // concurrent with old, so the two are a conflict
	case by != Stranger:
		e.Version = r.nextVersion(old)
		r.minorities.mark(old, e)
	}
	e.Suspect = e.Unversioned() && (old.Suspect || !old.Version.IsEmpty())
	return e
}

// keepVersionOf copies the version of old, and what is known about its origin.
func (e *Entry) keepVersionOf(old *Entry) {
	e.Version, e.AfterTerm, e.CreatedIn, e.ReplacedIn = old.Version, old.AfterTerm, old.CreatedIn, old.ReplacedIn
}

// NotFound returns the entry for a name that is gone from the disk. Unless the application
// has removed it, this node just lacks the file and fetches it again.
func (r *Replica) NotFound(name string, by Author) *Entry {
	old := r.Get(name)
	if by != Application || old.Unversioned() {
		return &Entry{Name: name}
	}
	return &Entry{Name: name, State: Removing, Content: old.Content, Version: r.nextVersion(old), Inode: old.Inode, Linked: old.Linked}
}

// raiseCounter skips the values that an entry has used. The counter is behind them after a virtual
// machine was reverted to a snapshot of its memory.
func (r *Replica) raiseCounter(e *Entry) {
	r.counter = max(r.counter, e.Version.Counter(protocol.ShortID(r.ID)))
}

// nextVersion returns a version that is later than those of all the entries.
func (r *Replica) nextVersion(after ...*Entry) protocol.Vector {
	for _, e := range after {
		r.raiseCounter(e)
	}
	r.counter++
	v := protocol.Vector{Counters: []protocol.Counter{{ID: protocol.ShortID(r.ID), Value: r.counter}}}
	for _, e := range after {
		v = v.Merge(e.Version)
	}
	return v
}
