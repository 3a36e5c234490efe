package replica

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// world is a cluster in memory. The replicas are real; disks, connections and the clock are not.
// Its methods do what package filesync does, in steps between which anything can happen.
type world struct {
	dice   *rand.Rand
	now    time.Time
	nodes  []*node
	active string
	log    func(format string, args ...any)
	// override makes the active node declare its own state the truth instead of merging.
	override bool

	wanted  map[string]string // data that the application wrote and nobody destroyed, with its name
	writes  int
	failure error
}

type node struct {
	name   string
	runner bool

	// What survives a crash.
	disk     map[string]Content
	index    map[string]*Entry
	scanned  map[string]Content // what the stamp of a drifted entry stands for
	termOpen bool
	termSeen bool
	term     string // changes with every election of this node
	minority string // the term of a minority that it serves or has served, until the heal
	lost     string // the last such term that has lost its rows
	// replaced has the names of the data that its last minority has overwritten. That stays wanted,
	// unless the minority keeps its edits, or the node changes that name again.
	replaced map[string]string

	*Replica                     // nil while it is down
	inbox    map[string][]*Entry // by connected peer; nil stands for "ready"
	steps    []Step              // decided, and not yet carried out
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

func below(name, dir string) bool { return name == dir || strings.HasPrefix(name, dir+"/") }

func (w *world) failf(format string, args ...any) {
	if w.failure == nil {
		w.failure = fmt.Errorf(format, args...)
	}
}

func (w *world) join(name string, runner bool) {
	w.nodes = append(w.nodes, &node{name: name, runner: runner, disk: map[string]Content{}, index: map[string]*Entry{}, scanned: map[string]Content{}})
	w.start(w.nodes[len(w.nodes)-1])
}

func (w *world) node(name string) *node {
	return w.nodes[slices.IndexFunc(w.nodes, func(n *node) bool { return n.name == name })]
}

func (w *world) start(n *node) {
	if n.Replica != nil {
		return
	}
	w.log("%s starts", n.name)
	n.Replica, n.inbox = New(Config{Node: n.name, Runner: n.runner, ID: w.dice.Uint64()}), map[string][]*Entry{}
	n.SetMinorities(n.minority, n.lost)
	for _, e := range n.index {
		n.Put(e, w.now)
	}
	n.termSeen = n.termSeen && n.name == w.active // a crash may have damaged files
	w.scan(n, "")
	n.termSeen = true
}

func (w *world) crash(n *node) {
	w.log("%s crashes", n.name)
	for _, other := range w.nodes {
		w.cut(n, other)
	}
	n.Replica, n.steps = nil, nil
}

func (w *world) elect(n *node) {
	w.log("%s becomes active", n.name)
	w.endMinority(n, false)
	n.term += "+"
	w.active, n.termOpen, n.termSeen = n.name, true, n.Replica != nil
}

// serveMinority lets the application write on a node that is not the active one.
func (w *world) serveMinority(n *node) {
	w.log("%s serves a minority", n.name)
	w.scan(n, "")
	n.term += "+"
	n.minority, n.termOpen, n.replaced = n.term, true, map[string]string{}
	n.SetActive("")
	n.SetMinorities(n.minority, n.lost)
}

// endMinority is the heal, if the node has served a minority.
func (w *world) endMinority(n *node, rowsLost bool) {
	if n.minority == "" {
		return
	}
	w.log("the minority of %s ends; it loses rows: %t", n.name, rowsLost)
	if rowsLost {
		w.start(n)
		w.scan(n, "")
		n.lost = n.minority
	} else {
		maps.DeleteFunc(w.wanted, func(data, _ string) bool { return n.replaced[data] != "" })
	}
	if n.minority = ""; n.Replica != nil {
		n.SetMinorities("", n.lost)
	}
}

// overwrite is write for the application. A minority's first write destroys no older file.
func (w *world) overwrite(n *node, name string) {
	old := n.index[name]
	isOlder := n.minority != "" && old != nil && old.CreatedIn != n.minority && old.Data == n.disk[name].Data
	keeps := isOlder && w.wanted[old.Data] != "" && w.isRecordedElsewhere(n, old)
	w.wanted[w.write(n, name)] = name
	if keeps {
		w.wanted[old.Data], n.replaced[old.Data] = name, name
	}
}

func (w *world) isRecordedElsewhere(n *node, e *Entry) bool {
	return slices.ContainsFunc(w.nodes, func(m *node) bool {
		theirs := m.index[e.Name]
		return m != n && !m.runner && m.disk[e.Name].Data == e.Data && theirs != nil && theirs.sameVersion(e)
	})
}

func (n *node) connectedTo(name string) bool { _, ok := n.inbox[name]; return ok }

func (w *world) connect(a, b *node) {
	if a == b || a.Replica == nil || b.Replica == nil || a.connectedTo(b.name) {
		return
	}
	w.log("%s and %s connect", a.name, b.name)
	for _, pair := range [][2]*node{{a, b}, {b, a}} {
		from, to := pair[0], pair[1]
		from.Connect(to.name, to.runner, w.now)
		to.inbox[from.name] = append(from.Peer(to.name).Announcements(), nil)
	}
}

func (w *world) cut(a, b *node) {
	if a.connectedTo(b.name) {
		w.log("%s and %s disconnect", a.name, b.name)
		a.Peer(b.name).Disconnect()
		b.Peer(a.name).Disconnect()
		delete(a.inbox, b.name)
		delete(b.inbox, a.name)
	}
}

// deliver passes on up to limit announcements, and returns how many.
func (w *world) deliver(from, to *node, limit int) int {
	if !to.connectedTo(from.name) {
		return 0
	}
	queue := append(to.inbox[from.name], from.Peer(to.name).Announcements()...)
	limit = min(limit, len(queue))
	for _, e := range queue[:limit] {
		if e == nil {
			to.Peer(from.name).SetReady(true)
		} else {
			to.Peer(from.name).Receive(e, w.now)
		}
	}
	to.inbox[from.name] = queue[limit:]
	return limit
}

func (w *world) commit(n *node, entries ...*Entry) {
	for _, e := range entries {
		w.log("    %s records %s: %s %q %v", n.name, e.Name, []string{"absent", "present", "removing", "deleted"}[e.State], e.Data, e.Version)
		n.index[e.Name] = e
		n.Put(e, w.now)
	}
}

func (n *node) matchesDisk(name string) bool {
	c, exists := n.disk[name]
	e := n.Get(name)
	if e.Drifted {
		return exists && c == n.scanned[name]
	}
	return exists == (e.State == Present) && (!exists || e.Equal(c))
}

// isEnding reports whether a node is no longer active, but its writes still count.
func (w *world) isEnding(n *node) bool { return n.termOpen && n.name != w.active }

// scan records the changes of the names with a prefix.
func (w *world) scan(n *node, prefix string) {
	by := Stranger
	if n.termOpen && n.termSeen {
		by = Application
	} else if n.termOpen {
		by = Either
	}
	for _, name := range append(sortedKeys(n.disk), sortedKeys(n.index)...) {
		if !strings.HasPrefix(name, prefix) || n.matchesDisk(name) {
			continue
		}
		by, old := by, n.Get(name)
		c, exists := n.disk[name]
		if w.isEnding(n) && old.AfterTerm == n.term {
			by = Latecomer
			if !exists || old.State == Present && old.SameData(c) {
				by = Stranger
			}
		}
		var e *Entry
		if exists {
			n.scanned[name], e = c, n.Found(name, c, by)
		} else {
			e = n.NotFound(name, by)
		}
		if by != Stranger {
			e.Written = w.now.UnixNano()
		}
		w.commit(n, n.WithOldNames([]*Entry{e})...)
	}
}

// decide plans the next batch, and returns its size.
func (w *world) decide(n *node) int {
	n.steps = nil
	n.ExpireBacklogs(w.now)
	for _, name := range n.Todo() {
		step := n.Decide(name)
		if w.override && step.Action == Merge && step.Old.State == Absent {
			step = n.keep(step.New.Name, step.Old, step.New)
		}
		if step.New != nil {
			n.steps = append(n.steps, step)
		}
	}
	return len(n.steps)
}

// carryOut does the next step. With crash, the node dies between changing the disk and the index.
func (w *world) carryOut(n *node, crash bool) {
	s := n.steps[0]
	n.steps = n.steps[1:]
	if !w.isPossible(n, s) {
		return
	}
	name := s.New.Name
	w.log("  %s carries out action %d on %s from %q", n.name, s.Action, name, s.Peer)
	if s.New.State == Present {
		n.disk[name] = s.New.Content
	} else {
		delete(n.disk, name)
	}
	if _, wanted := w.wanted[s.Old.Data]; wanted && s.Old.State == Present && !w.isOnManager(s.Old.Data) {
		w.failf("%s removed the last copy of %s (%s), which nobody deleted", n.name, name, s.Old.Data)
	}
	if w.isEnding(n) && s.Action == Follow {
		s.New.AfterTerm = n.term
	}
	if crash {
		w.crash(n)
	} else {
		w.commit(n, s.New)
	}
}

// isPossible reports whether the kernel and the peer would let a step happen.
func (w *world) isPossible(n *node, s Step) bool {
	name := s.New.Name
	if n.Get(name) != s.Old || !n.matchesDisk(name) {
		return false
	}
	for other := range n.disk {
		if parent(other) == name && !s.New.IsDir() {
			return false
		}
	}
	switch {
	case s.New.State != Present:
		return true
	case parent(name) != "." && n.disk[parent(name)].Kind != Dir:
		return false
	case s.New.Kind == Dir, s.Old.State == Present && s.Old.SameData(s.New.Content):
		return true
	}
	return n.connectedTo(s.Peer) && w.node(s.Peer).disk[s.Source].Data == s.New.Data
}

func (n *node) holds(data string) bool {
	for _, c := range n.disk {
		if c.Data == data {
			return true
		}
	}
	return false
}

func (w *world) isOnManager(data string) bool {
	return slices.ContainsFunc(w.nodes, func(n *node) bool { return !n.runner && n.holds(data) })
}

// remove is rm -r by somebody on a node. On a standby it must cost no file, unless it hits the last
// recorded copy of that name.
func (w *world) remove(n *node, name string) {
	for _, other := range sortedKeys(n.disk) {
		if !below(other, name) {
			continue
		}
		w.log("somebody on %s removes %s", n.name, other)
		data := n.disk[other].Data
		delete(n.disk, other)
		maps.DeleteFunc(w.wanted, func(data, _ string) bool { return n.replaced[data] == other })
		replicated := slices.ContainsFunc(w.nodes, func(m *node) bool {
			e := m.index[other]
			return !m.runner && m.disk[other].Data == data && e != nil && e.final() && e.Data == data
		})
		if n.termOpen || !replicated {
			delete(w.wanted, data)
		}
	}
}

// write creates or replaces a file, with the directories above it, and returns its new data.
func (w *world) write(n *node, name string) string {
	parts := strings.Split(name, "/")
	for i := 1; i < len(parts); i++ {
		if dir := strings.Join(parts[:i], "/"); n.disk[dir].Kind != Dir {
			w.remove(n, dir)
			n.disk[dir] = Content{Kind: Dir}
		}
	}
	w.remove(n, name)
	w.writes++
	data := fmt.Sprintf("%s#%d", n.name, w.writes)
	w.log("somebody on %s writes %s: %s", n.name, name, data)
	n.disk[name] = Content{Data: data, ModTime: w.dice.Int64N(int64(48 * time.Hour))} // any clock
	return data
}
