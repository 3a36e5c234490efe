package replica

// A file can reach a standby before its row. If that standby then serves a minority, its
// application may use the name again. Only the heal shows whether such a write is an edit. So the
// node withholds it until then. If the minority's rows are lost, the write becomes a conflict.

// minorities names minorities that this node has served. An empty name means none.
type minorities struct {
	current  string // the application's writes belong to it, and its overwrites are withheld
	lost     string // its overwrites are withheld until they have a version from Disowned
	withheld set
	disowned set // those of withheld that belong to lost
}

// withholds reports whether an entry is an overwrite that no peer may take.
func (m *minorities) withholds(e *Entry) bool {
	return e.ReplacedIn != "" && (e.ReplacedIn == m.current || e.ReplacedIn == m.lost)
}

// mark notes in the entry of a local change what the current minority has done to that name.
// Directories are never withheld, because their files could not arrive without them. A file in
// place of a directory is, or it would become a conflict copy even if the minority wins.
func (m *minorities) mark(old, e *Entry) {
	switch {
	case e.Kind == Dir:
	case m.withholds(old):
		e.ReplacedIn = old.ReplacedIn
	case m.current == "":
	case old.State == Absent, old.State == Deleted, old.CreatedIn == m.current:
		e.CreatedIn = m.current
	case old.State == Removing || !old.SameData(e.Content):
		e.ReplacedIn = m.current
	}
}

// SetMinorities names the minority whose overwrites wait for the heal, and the last one that has
// lost its rows. The overwrites of all others spread like any change. Call it before the first Put.
func (r *Replica) SetMinorities(current, lost string) {
	m := &r.minorities
	if m.current == current && m.lost == lost {
		return
	}
	m.current, m.lost = current, lost
	for e := range r.All() {
		r.trackWithheld(e)
	}
}

// trackWithheld announces a name again if it begins or ceases to be withheld.
func (r *Replica) trackWithheld(e *Entry) {
	withheld := r.minorities.withholds(e)
	r.minorities.disowned.put(e.Name, withheld && e.ReplacedIn == r.minorities.lost)
	if withheld == r.Withholds(e.Name) {
		return
	}
	r.minorities.withheld.put(e.Name, withheld)
	for _, p := range r.peers {
		if p.unannounced != nil {
			p.unannounced.put(e.Name, true)
		}
	}
}

// Withholds reports whether peers see an unconfirmed removal in place of the entry of a name. They
// keep their own version meanwhile, and do not expect this node to fetch it.
func (r *Replica) Withholds(name string) bool {
	_, withheld := r.minorities.withheld[name]
	return withheld
}

// Withheld counts the names that are withheld.
func (r *Replica) Withheld() int { return len(r.minorities.withheld) }

// Disowned returns new entries for the overwrites of the minority that has lost its rows. Each is
// concurrent with every other version, so the active node keeps its file, and adds a conflict copy.
func (r *Replica) Disowned() (list []*Entry) {
	for _, name := range r.minorities.disowned.sorted() {
		e := *r.Get(name)
		r.ID++
		e.Version, e.ReplacedIn = r.nextVersion(), ""
		list = append(list, &e)
	}
	return list
}
