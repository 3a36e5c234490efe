package replica

import "slices"

// Action is the reason why an entry is replaced.
type Action uint8

// The actions. All but the first two come with entries in the Step.
const (
	Nothing  Action = iota
	Later           // another name has to change first
	Follow          // a standby or a runner takes a version
	Merge           // the active node takes a version that it lacks
	Keep            // the active node makes its own entry the latest version
	Conflict        // the active node stores the losing version under another name
	Revert          // a file that was created on a standby leaves the folder
	Undelete        // a former active node gives up a removal that was never confirmed
	Repair          // a file gets the mode, time and owner of its entry back
)

// Step replaces one entry, on disk and in the index. It is void if Old is no longer the entry of
// that name, or no longer describes the disk.
type Step struct {
	Action   Action
	Old, New *Entry
	// Peer has the data of New, under the name Source.
	Peer, Source string
	// Obsolete means that the active node has removed or replaced Old knowingly, and that this node
	// lacks no file that may hold its data: a conflict copy, a rename or the result of a compaction.
	Obsolete bool
	// ReplacedAt is when Peer replaced Old, in Unix nanoseconds, or zero if that is unknown.
	// A node that was offline follows much later.
	ReplacedAt int64
}

// offer is an entry that a peer has.
type offer struct {
	*Entry
	peer *Peer
}

// Todo returns the names for which Decide may have a step, directories before their files.
func (r *Replica) Todo() []string {
	r.incoming = map[identity]string{}
	if len(r.todo) == 0 {
		r.todo = set{} // a map never shrinks
	}
	for name := range r.todo {
		r.noteIncoming(name)
	}
	return r.todo.sorted()
}

func (r *Replica) noteIncoming(name string) {
	if o, ok := r.bestOffer(name); ok && o.State == Present && o.Kind == File && !r.Get(name).IsDir() {
		r.incoming[o.identity()] = max(name, r.incoming[o.identity()])
	}
}

// Decide returns the next step for a name. The name stays in Todo until the answer is Nothing.
func (r *Replica) Decide(name string) Step {
	step := r.nextStep(name)
	if r.isTooEarly(step) {
		step = Step{Action: Later}
	}
	r.todo.put(name, step.Action != Nothing)
	return step
}

// nextStep is Decide without regard to the order of removals.
func (r *Replica) nextStep(name string) (step Step) {
	mine := r.Get(name)
	switch {
	case mine.State == Removing:
		if r.active != "" && !r.IsActive() {
			step = Step{Action: Undelete, Old: mine, New: &Entry{Name: name}}
		}
		return step
	case r.IsActive():
		step = r.decideOnActive(name, mine)
	default:
		step = r.decideOnStandby(name, mine)
	}
	if mine.Drifted && step.Action != Follow { // a repair may fail, and a later version needs none
		repaired := *mine
		repaired.Drifted = false
		step = Step{Action: Repair, Old: mine, New: &repaired}
	}
	return step
}

// bestOffer returns the latest version of a name that this node may take and does not have.
func (r *Replica) bestOffer(name string) (best offer, found bool) {
	for _, p := range r.peers {
		d, differs := p.differences[name]
		if !differs || !r.takesFrom(p) || !r.wants(d.mine, d.theirs) {
			continue
		}
		if !found || isBetter(d.theirs, best.Entry, d.mine) ||
			r.hasNotSent(best.peer, name) && !r.hasNotSent(p, name) && d.theirs.includes(best.Entry) {
			best, found = offer{d.theirs, p}, true
		}
	}
	return best, found
}

// isBetter reports whether this node takes e before other. Of two concurrent versions, one that
// exists beats a deletion. A version that includes mine comes before one that conflicts with mine.
func isBetter(e, other, mine *Entry) bool {
	return !other.includes(e) && (e.includes(other) || other.State == Deleted ||
		e.State == Present && e.includes(mine) && !other.includes(mine))
}

// NoteUnsent records that a peer did not deliver a file. Another one with that version comes first
// from now on. When a peer fails again, the other peers are tried again.
func (r *Replica) NoteUnsent(peer, name string) {
	if _, again := r.unsent[name][peer]; again || r.unsent[name] == nil {
		r.unsent[name] = set{}
	}
	r.unsent[name].put(peer, true)
}

// NoteOpen records that a step has found its file open for writing. The program builds on this
// node's version, so a later version conflicts with it, or waits while no active node is known. The
// note lasts until the file has a new version, a peer comes or goes, or the active node changes.
func (r *Replica) NoteOpen(name string) { r.open.put(name, true) }

// ForgetOpen undoes NoteOpen for all files.
func (r *Replica) ForgetOpen() { clear(r.open) }

// waitsForWriter reports whether a later version of a file waits because of NoteOpen.
func (r *Replica) waitsForWriter(name string) bool {
	_, isOpen := r.open[name]
	return isOpen && r.active == ""
}

func (r *Replica) hasNotSent(p *Peer, name string) bool {
	_, failed := r.unsent[name][p.Name]
	return failed
}

// takesFrom reports whether a peer is a source of files. Everybody follows the active node. The
// active node itself, and a manager that cannot reach it, take from all managers.
func (r *Replica) takesFrom(p *Peer) bool {
	return p.ready && !p.Runner && (p.Name == r.active || !r.Runner && !r.Peer(r.active).Ready())
}

// wants reports whether this node has to act on a version that differs from its own.
func (r *Replica) wants(mine, theirs *Entry) bool {
	switch {
	case !theirs.final():
		return false
	case r.Runner:
		return true // nobody merges a runner's version, so it must give way
	case r.IsActive():
		return !mine.includes(theirs)
	}
	return theirs.includes(mine) // only the active node resolves conflicts
}

func (r *Replica) decideOnStandby(name string, mine *Entry) Step {
	var step Step
	active := r.Peer(r.active)
	switch o, ok := r.bestOffer(name); {
	case ok && (r.waitsForWriter(name) || r.active == "" && o.removesLastName(mine)):
		return Step{Action: Later}
	case ok:
		step = take(Follow, mine, o)
		step.Obsolete = o.peer == active && mine.final() && o.includes(mine) && r.incoming[mine.identity()] == "" &&
			(o.State == Present || !active.mayOvertake() && !hasFileAsAncestor(active, name))
		if mine.final() && o.Since != 0 {
			step.ReplacedAt = max(o.Since, mine.Since) // the peer's clock may be behind
		}
	case mine.State != Present || !active.Ready() || active.get(name).State != Absent:
		return Step{}
	case mine.Unversioned(), r.Runner && hasRemovedAncestor(active, name):
		step = Step{Action: Revert, Old: mine, New: &Entry{Name: name}}
	default:
		return Step{Action: Later} // the active node lacks this file, which is no reason to remove it
	}
	if r.missingAncestor(step.New) != "" || len(r.displaced(step)) > 0 || r.isRotating(step) {
		return Step{Action: Later}
	}
	return step
}

func (r *Replica) decideOnActive(name string, mine *Entry) Step {
	o, ok := r.bestOffer(name)
	_, isOpen := r.open[name]
	switch {
	case mine.Suspect && !ok && !r.alone && (r.oldCopy || !slices.ContainsFunc(r.peers, r.takesFrom)):
		return Step{Action: Later}
	case !ok && mine.Unversioned():
		return r.keep(name, mine, absent)
	case !ok:
		return Step{}
	case !o.includes(mine), isOpen, o.removesLastName(mine),
		mine.Unversioned() && !mine.Suspect && o.State == Deleted:
		return r.resolveConflict(mine, o)
	}
	step := take(Merge, mine, o)
	ancestor, displaced := r.missingAncestor(step.New), r.displaced(step)
	switch {
	case ancestor != "" && r.isPending(ancestor), slices.ContainsFunc(displaced, r.isPending):
		return Step{Action: Later}
	case len(displaced) > 0, ancestor != "" && r.Get(ancestor).State == Present:
		return r.resolveConflict(mine, o) // one side has a file where the other has a directory
	case ancestor != "":
		return r.recreateDir(ancestor, o)
	}
	return step
}

// removesLastName reports whether the offer deletes the old name of a renamed file, although the
// application has dropped its new name here. A failover during a rename leaves both names.
func (o offer) removesLastName(mine *Entry) bool {
	return o.State == Deleted && mine.State == Present && o.peer.dropped[mine.identity()]
}

// resolveConflict takes two steps. The first stores the other version beside the active node's.
// Only the second lets the active node's version replace it on the other nodes.
func (r *Replica) resolveConflict(mine *Entry, o offer) Step {
	if o.State == Deleted || o.Kind == Dir || mine.State == Present && mine.SameData(o.Content) {
		return r.keep(o.Name, mine, o.Entry) // no data can get lost
	}
	dir := parent(o.Name)
	if ancestor := r.missingAncestor(o.Entry); ancestor != "" {
		dir = parent(ancestor)
	}
	// The same content may have lost before, and somebody may have moved or changed that copy since.
	name := conflictName(dir, o.Entry)
	for r.Get(name).State == Present && !r.Get(name).SameData(o.Content) {
		name = conflictName(dir, &Entry{Name: name, Content: o.Content})
	}
	old := r.Get(name)
	if old.State == Present && r.isPending(name) {
		return Step{Action: Later}
	} else if old.State == Present {
		return r.keep(o.Name, mine, o.Entry)
	}
	step := take(Conflict, old, o)
	step.New.Name, step.New.Version = name, r.nextVersion(old)
	if o.Kind == File && o.leavesClosedDir(dir) {
		step.New.Mode &^= 0o077
	}
	return step
}

// leavesClosedDir reports whether a move up into dir takes a file out of a directory that not
// everybody may enter. That directory may be all that protects the file.
func (o offer) leavesClosedDir(dir string) bool {
	for left := parent(o.Name); left != dir; left = parent(left) {
		if o.peer.get(left).Mode&0o011 != 0o011 {
			return true
		}
	}
	return false
}

func take(action Action, mine *Entry, o offer) Step {
	e := &Entry{Name: o.Name, State: o.State, Content: o.Content, Version: o.Version}
	if mine.State == o.State { // or a write would pass for a removal, or the reverse
		e.Written = mine.Written
	}
	e.decidedAt = o.peer.local.order.received
	return Step{Action: action, Old: mine, New: e, Peer: o.peer.Name, Source: o.Name}
}

func (r *Replica) keep(name string, mine, theirs *Entry) Step {
	e := *mine
	e.Name, e.Version, e.Suspect = name, r.nextVersion(mine, theirs), false
	if e.State == Absent {
		e.State = Deleted // its directory is a file here; resolveConflict has stored its data
	}
	return Step{Action: Keep, Old: mine, New: &e}
}

// Supersede returns a new version of every file, even a suspect one, and of every confirmed
// removal. No version that a peer has made so far includes it.
func (r *Replica) Supersede() (list []*Entry) {
	for e := range r.All() {
		if e.final() || e.Unversioned() {
			list = append(list, r.keep(e.Name, e, absent).New)
		}
	}
	return list
}

// recreateDir brings back a deleted directory, because a peer has a new entry in it.
func (r *Replica) recreateDir(dir string, child offer) Step {
	old, content := r.Get(dir), Content{Kind: Dir, Mode: 0o700, Owner: child.Owner}
	if theirs := child.peer.get(dir); theirs.IsDir() {
		content = theirs.Content
	}
	e := &Entry{Name: dir, State: Present, Content: content, Version: r.nextVersion(old)}
	return Step{Action: Merge, Old: old, New: e, Peer: child.peer.Name}
}

// missingAncestor returns the topmost directory that e needs and this node does not have, or "".
func (r *Replica) missingAncestor(e *Entry) (missing string) {
	for dir := parent(e.Name); dir != "." && e.State == Present; dir = parent(dir) {
		if !r.Get(dir).IsDir() {
			missing = dir
		}
	}
	return missing
}

func hasRemovedAncestor(p *Peer, name string) bool {
	for dir := parent(name); dir != "."; dir = parent(dir) {
		if e := p.get(dir); e.final() && !e.IsDir() {
			return true
		}
	}
	return false
}

// hasFileAsAncestor reports whether the peer has a file in the place of a directory above name.
// That file may hold the data of name, but arrives only when the directory is empty.
func hasFileAsAncestor(p *Peer, name string) bool {
	for dir := parent(name); dir != "."; dir = parent(dir) {
		if e := p.get(dir); e.State == Present && e.Kind == File {
			return true
		}
	}
	return false
}

// displaced returns what lies in a directory that the step would remove.
func (r *Replica) displaced(s Step) []string {
	if s.Old.IsDir() && !s.New.IsDir() {
		return r.Children(s.New.Name)
	}
	return nil
}

// maxRotation is the longest chain of renames that arrives in order. Each link takes a round.
const maxRotation = 64

// isRotating reports whether the step overwrites a renamed file whose new name has not arrived yet,
// as after mv doc doc.1. Names that were swapped form an endless chain, so they do not wait.
// Nor does a directory, because the new name may lie in it.
func (r *Replica) isRotating(s Step) bool {
	if s.New.State != Present || s.New.Kind == Dir || s.Old.SameData(s.New.Content) {
		return false
	}
	e := s.Old
	for links := range maxRotation {
		next := r.incoming[e.identity()]
		if e.State != Present || next == "" || next == e.Name {
			return links > 0
		}
		e = r.Get(next)
	}
	return false
}

// isPending reports whether the entry of a name is about to change.
func (r *Replica) isPending(name string) bool {
	_, offered := r.bestOffer(name)
	return offered || r.Get(name).State == Removing
}
