package replica

import (
	"maps"
	"slices"
	"time"
)

// A mass removal takes more than a tenth of a folder's files, or more than maxRemovals, within
// removalWindow. Up to minRemovals never count, or every removal in a small folder would.
// countLost says which files count.
const (
	minRemovals   = 10
	maxRemovals   = 1000
	removalWindow = time.Minute
)

// Removals are judged together when they have paused for removalPause, and after removalDelay at
// the latest. So a quick rm -r is held as a whole. ConfirmEarly makes the exceptions.
const (
	removalPause = time.Second
	removalDelay = 5 * time.Second
)

// removals tracks the entries in state Removing.
type removals struct {
	names       set
	found       recent    // the same names, with what was known when each was removed
	oldNames    set       // the deletions that WithOldNames may take back
	first, last time.Time // of the changes since the last judgement; zero: none
	confirmed   recent    // the files within removalWindow
	early       recent    // those that ConfirmEarly has confirmed within removalPause
	held        int       // files that wait for an operator
	heldIn      Place     // where most of those were
}

// Place is a directory, and the number of removed files below it.
type Place struct {
	Dir   string
	Files int
}

// placeOfMost returns the deepest directory that has more than half of the files. The result is
// zero if only the folder itself has that many.
func placeOfMost(files set) (place Place) {
	below := map[string]int{}
	for name := range files {
		for dir := parent(name); dir != "."; dir = parent(dir) {
			below[dir]++
		}
	}
	for dir, n := range below {
		if 2*n > len(files) && len(dir) > len(place.Dir) {
			place = Place{dir, n}
		}
	}
	return place
}

// removal describes the removal of one name.
type removal struct {
	young       bool      // the file was written within removalWindow before, or is dated ahead
	filesBefore int       // in the folder
	confirmedAt time.Time // zero: not yet
}

// recent holds removals by name.
type recent map[string]removal

// since forgets the removals that were confirmed earlier, and returns the rest.
func (c recent) since(t time.Time) recent {
	maps.DeleteFunc(c, func(_ string, x removal) bool { return x.confirmedAt.Before(t) })
	return c
}

// noteFound records a removal that a scan has found. One that was loaded from the index has no
// record, so it counts like the removal of an old file.
func (m *removals) noteFound(old, e *Entry, files int, now time.Time) {
	delete(m.found, e.Name)
	if old.State == Present && e.State == Removing {
		young := time.Unix(0, old.ModTime).After(now.Add(-removalWindow))
		m.found[e.Name] = removal{young: young, filesBefore: files}
	}
}

func (m *removals) noteConfirmed(name string, now time.Time) removal {
	x := m.found[name]
	x.confirmedAt = now
	m.confirmed[name] = x
	return x
}

func (m *removals) track(e *Entry, now time.Time) {
	if e.State == Present { // a name that comes back, as a lock file does, is no loss
		delete(m.confirmed, e.Name)
		delete(m.early, e.Name)
	}
	m.oldNames.put(e.Name, e.State == Deleted && e.Renamed)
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
// held, with all later removals, until an operator decides. Both the argument and the result are as
// for ConfirmEarly.
//
// A removal that was found after Unjudged may be a rename whose new name is not in the index yet.
// So it is not confirmed, and it starts no hold. If it would make a mass removal of the earlier
// ones, all are left to the next judgement.
func (r *Replica) JudgeRemovals(unjudged []*Entry, now time.Time) []*Entry {
	m := &r.removals
	if !r.IsActive() {
		return nil
	}
	first := m.first
	m.first = time.Time{}
	later := r.foundAfter(unjudged)
	if r.AllowMassRemoval {
		return r.confirmExcept(later)
	}
	files, _ := r.removedFiles()
	earlier := maps.Clone(files)
	for name := range later {
		delete(earlier, name)
	}
	var unmarked []*Entry
	for _, name := range m.names.sorted() {
		if e := *r.Get(name); !e.Held {
			e.Held = true
			unmarked = append(unmarked, &e)
		}
	}
	switch alreadyHeld := len(unmarked) < len(m.names); {
	case len(files) > 0 && alreadyHeld,
		len(earlier) > 0 && r.isMassRemoval(earlier, r.files+len(files)-len(earlier), now):
		m.held, m.heldIn = len(files), placeOfMost(files)
		return unmarked
	case len(earlier) > 0 && r.isMassRemoval(files, r.files, now):
		m.first = first // the judgement stays due
		return nil
	}
	for name := range earlier {
		m.noteConfirmed(name, now)
	}
	return r.confirmExcept(later)
}

// foundAfter returns the removals that are newer than a result of Unjudged, and their directories.
func (r *Replica) foundAfter(unjudged []*Entry) set {
	later := maps.Clone(r.removals.names)
	for _, e := range unjudged {
		if r.Get(e.Name) == e {
			delete(later, e.Name)
		}
	}
	maps.DeleteFunc(later, func(name string, _ struct{}) bool { return r.Get(name).Held })
	for _, name := range later.sorted() {
		for dir := parent(name); dir != "."; dir = parent(dir) {
			later.put(dir, true)
		}
	}
	return later
}

// isMassRemoval reports whether these files and those that are confirmed make a mass removal, in a
// folder that has so many files left.
func (r *Replica) isMassRemoval(files set, left int, now time.Time) bool {
	list := slices.Collect(maps.Values(r.removals.confirmed.since(now.Add(-removalWindow))))
	for name := range files {
		list = append(list, r.removals.found[name])
	}
	lost := countLost(list, left)
	return lost > maxRemovals || lost > minRemovals && lost*10 > left+lost
}

// countLost returns how many removals count towards a mass removal, in a folder that has so many
// files left. Old files always count, even if new ones replace them. Young files count only as far
// as the folder has shrunk: a spool loses nothing, but an rm -r after an upload does.
func countLost(list []removal, files int) int {
	old, shrunk := 0, 0
	for _, x := range list {
		if !x.young {
			old++
		}
		shrunk = max(shrunk, x.filesBefore-files)
	}
	return max(old, min(shrunk, len(list)))
}

// Unjudged returns the removals that the active node has neither confirmed nor held, sorted.
func (r *Replica) Unjudged() (list []*Entry) {
	if !r.IsActive() || r.Held() > 0 && r.removals.first.IsZero() { // spares listing a large hold
		return nil
	}
	for _, name := range r.removals.names.sorted() {
		if e := r.Get(name); !e.Held {
			list = append(list, e)
		}
	}
	return list
}

// ConfirmEarly confirms those removals from Unjudged that need not wait for JudgeRemovals:
//   - up to minRemovals files within removalPause, unless they add up to a mass removal;
//   - the old name of a renamed file, once another manager has the new name. Until then, a mass
//     removal of the new names would leave no copy.
//
// The caller has scanned all changes since it called Unjudged, so the index has every file that
// was written before those removals. It stores the result with Put.
func (r *Replica) ConfirmEarly(unjudged []*Entry, now time.Time) (list []*Entry) {
	if !r.IsActive() {
		return nil
	}
	m := &r.removals
	files, renamed := r.removedFiles()
	few := r.AllowMassRemoval || r.areFew(len(files), now) && !r.isMassRemoval(files, r.files, now)
	losesNames := map[fileID]bool{} // the same hard links would excuse further names in each call
	for name := range files {
		losesNames[r.Get(name).fileID()] = true
	}
	var dirs []*Entry
	for _, e := range unjudged {
		switch to := renamed[e.Name]; {
		case r.Get(e.Name) != e, to != nil && losesNames[e.fileID()] && !few:
		case e.Kind == Dir:
			dirs = append(dirs, e)
		case to != nil && r.isOnOtherManager(to), e.Renamed && few:
			list = append(list, r.deletion(e))
		case to == nil && few:
			if !r.AllowMassRemoval { // or nothing would ever read and forget them
				m.early[e.Name] = m.noteConfirmed(e.Name, now)
			}
			list = append(list, r.deletion(e))
		}
	}
	if len(list)+len(dirs) == len(m.names) { // a directory must not go before its files
		for _, e := range dirs {
			list = append(list, r.deletion(e))
		}
	}
	return list
}

// areFew reports whether ConfirmEarly may confirm so many more files. A hold allows none.
func (r *Replica) areFew(files int, now time.Time) bool {
	m := &r.removals
	for name := range m.names {
		if r.Get(name).Held {
			return false
		}
	}
	return files+len(m.early.since(now.Add(-removalPause))) <= minRemovals
}

func (r *Replica) isOnOtherManager(e *Entry) bool {
	return slices.ContainsFunc(r.peers, func(p *Peer) bool { return r.takesFrom(p) && p.get(e.Name).sameVersion(e) })
}

// fileID is the same for all names of a file. The time tells it from a file that reuses the inode.
type fileID struct {
	inode   uint64
	modTime int64
}

func (e *Entry) fileID() fileID { return fileID{e.Inode, e.ModTime} }

// removedFiles divides the files in state Removing into those that are gone, and those that were
// only renamed. For each of the latter it returns the entry of the new name. It leaves out the
// names that WithOldNames has added, so that each file counts once. Of a file with hard links, as
// many names count as renamed as it has left.
func (r *Replica) removedFiles() (files set, renamed map[string]*Entry) {
	files, renamed = set{}, map[string]*Entry{}
	gone := map[fileID][]*Entry{}
	for _, name := range r.removals.names.sorted() {
		if e := r.Get(name); e.Kind != Dir && !e.Renamed {
			gone[e.fileID()] = append(gone[e.fileID()], e)
			files.put(name, true)
		}
	}
	if len(files) == 0 {
		return files, renamed
	}
	for e := range r.All() {
		old := gone[e.fileID()]
		if len(old) == 0 || e.State != Present || e.Data != old[0].Data {
			continue
		}
		n := len(old) // a file that was renamed several times has as many old names
		if slices.ContainsFunc(old, func(x *Entry) bool { return x.Linked }) {
			n = 1
		}
		for _, x := range old[:n] {
			delete(files, x.Name)
			renamed[x.Name] = e
		}
		gone[e.fileID()] = old[n:]
	}
	return files, renamed
}

// Held returns the number of files whose removal waits for an operator.
func (r *Replica) Held() int { return r.removals.held }

// HeldIn returns where most of those files were. It is valid only during a hold.
func (r *Replica) HeldIn() Place { return r.removals.heldIn }

// ConfirmRemovals returns the entries that make the other nodes delete the removed files.
func (r *Replica) ConfirmRemovals() []*Entry { return r.confirmExcept(nil) }

func (r *Replica) confirmExcept(later set) (list []*Entry) {
	_, renamed := r.removedFiles()
	for _, name := range r.removals.names.sorted() {
		if _, waits := later[name]; !waits {
			e, to := *r.Get(name), renamed[name]
			e.Renamed = e.Renamed || to != nil && !r.alone && !r.isOnOtherManager(to)
			list = append(list, r.deletion(&e))
		}
	}
	return list
}

func (r *Replica) deletion(e *Entry) *Entry {
	d := &Entry{Name: e.Name, State: Deleted, Version: r.nextVersion(e), Written: e.Written}
	if e.Renamed {
		d.Renamed, d.Inode, d.ModTime = true, e.Inode, e.ModTime
	}
	return d
}

// RemovalsFirst sorts the entries of a scan for Put. New names must come last. Otherwise the folder
// would seem to grow and then shrink, when files were only renamed or replaced.
func RemovalsFirst(found []*Entry) []*Entry {
	var removed, others []*Entry
	for _, e := range found {
		if e.State == Removing {
			removed = append(removed, e)
		} else {
			others = append(others, e)
		}
	}
	return append(removed, others...)
}

// WithOldNames completes the entries of a scan. If a file is removed whose rename no other manager
// has carried out, they have it only under its old name. So the deletion of that name, and of its
// directories, becomes unconfirmed again. It is then confirmed, held or refused with the file.
//
// A rename could instead stay unconfirmed until it has arrived. But a standby may need the removal
// first, to make room, and a failover during the copy would keep both names.
func (r *Replica) WithOldNames(found []*Entry) []*Entry {
	removed, listed := map[fileID]bool{}, set{}
	for _, e := range found {
		if listed.put(e.Name, true); e.State == Removing && e.Kind != Dir {
			removed[e.fileID()] = true
		}
	}
	if len(removed) == 0 {
		return found
	}
	var names []string
	for name := range r.removals.oldNames {
		if e := r.Get(name); r.wasOnOtherManager(e) {
			delete(r.removals.oldNames, name)
		} else if removed[e.fileID()] {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		found = append(found, r.unconfirm(name, listed)...)
	}
	return found
}

// unconfirm takes back the deletion of a file and of its directories. It skips the names that are
// listed, and adds the others.
func (r *Replica) unconfirm(name string, listed set) (list []*Entry) {
	for kind := File; r.Get(name).State == Deleted; name, kind = parent(name), Dir {
		if _, known := listed[name]; known {
			break
		}
		e := *r.Get(name)
		e.State, e.Kind, e.Version = Removing, kind, r.nextVersion(&e)
		listed.put(name, true)
		list = append(list, &e)
	}
	return list
}

// wasOnOtherManager is isOnOtherManager, but also counts a manager that is offline now.
func (r *Replica) wasOnOtherManager(e *Entry) bool {
	return slices.ContainsFunc(r.peers, func(p *Peer) bool { return !p.Runner && p.get(e.Name).sameVersion(e) })
}

// ObstacleToRefusal returns a file or a link that has taken the place of a directory with removed
// files, or "". RefuseRemovals would bring those back as conflict copies beside it.
func (r *Replica) ObstacleToRefusal() string {
	for _, name := range r.removals.names.sorted() {
		if e := r.Get(parent(name)); e.State == Present && e.Kind != Dir {
			return e.Name
		}
	}
	return ""
}

// LinkOverRemovals returns the first link that has taken the place of a directory with removed
// files, or "". Every report calls it during a hold, so it sorts nothing.
func (r *Replica) LinkOverRemovals() (link string) {
	for name := range r.removals.names {
		if e := r.Get(parent(name)); e.State == Present && e.Kind == Symlink && (link == "" || e.Name < link) {
			link = e.Name
		}
	}
	return link
}

// RefuseRemovals returns the entries that make this node fetch the removed files again.
func (r *Replica) RefuseRemovals() (list []*Entry) {
	for _, name := range r.removals.names.sorted() {
		list = append(list, &Entry{Name: name})
	}
	return list
}
