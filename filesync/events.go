package filesync

import (
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

// events turns what happens to thousands of files into a few entries of the cluster's history. It
// is safe for concurrent use.
type events struct {
	node   string
	record func(message string)

	mu         sync.Mutex
	tallies    map[tallyKey]*tally
	conditions map[string]condition
	late       map[string]bool // peers
}

// condition is recorded when it begins, and again when it ends if it has words for that.
type condition struct{ key, message, ended string }

type tallyKey struct {
	action  replica.Action
	peer    string
	removal bool // of a merge
}

// tally counts steps of one kind until they pause.
type tally struct {
	files       int
	examples    []string
	first, last time.Time
	notBefore   time.Time
}

func newEvents(node string, record func(string)) *events {
	return &events{node: node, record: record, tallies: map[tallyKey]*tally{}, late: map[string]bool{}}
}

// step counts a step that was carried out, unless it is everyday replication.
func (e *events) step(s replica.Step, name cluster.FilePath, noVersion bool) {
	key := tallyKey{s.Action, s.Peer, s.Action == replica.Merge && s.New.State != replica.Present}
	switch {
	case noVersion:
		key = tallyKey{action: replica.Follow}
	case s.Old.Kind == replica.Dir || s.New.Kind == replica.Dir:
		return
	case key.removal && s.Old.State != replica.Present: // nothing was there, or it is ignored
		return
	case s.Old.Unversioned() && !s.Old.SameData(s.New.Content):
		key = tallyKey{action: replica.Revert}
	case s.Action == replica.Follow, s.Action == replica.Keep, s.Action == replica.Repair:
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.tallies[key] == nil {
		e.tallies[key] = &tally{}
	}
	t := e.tallies[key]
	if t.last = time.Now(); t.files == 0 {
		t.first = t.last
	}
	if t.files++; t.files <= 3 {
		t.examples = append(t.examples, fmt.Sprintf("%q", name))
	}
}

// update records what has happened since the last call.
func (e *events) update(r cluster.FilesReport, conditions []condition) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.recordTallies(r.At)
	e.recordConditions(conditions)
	for peer, lag := range r.Peers {
		switch {
		case r.Sending && !e.late[peer] && lag.Age() >= lateAfter:
			e.late[peer] = true
			e.record(fmt.Sprintf("%s lacks %s", peer, lag))
		case e.late[peer] && lag.Changes == 0:
			e.late[peer] = false
			e.record(peer + " has all files again")
		}
	}
}

func (e *events) recordConditions(conditions []condition) {
	before := e.conditions
	e.conditions = map[string]condition{}
	for _, c := range conditions {
		if _, known := before[c.key]; !known {
			e.record(c.message)
		}
		e.conditions[c.key] = c
		delete(before, c.key)
	}
	for _, c := range before {
		if c.ended != "" {
			e.record(c.ended)
		}
	}
}

func (e *events) recordTallies(now time.Time) {
	for key, t := range e.tallies {
		if t.files == 0 || now.Before(t.notBefore) || now.Sub(t.last) < time.Second && now.Sub(t.first) < time.Minute {
			continue
		}
		files, examples := cluster.Plural(t.files, "file"), strings.Join(t.examples, ", ")
		if t.files > len(t.examples) {
			examples += ", ..."
		}
		*t = tally{}
		switch key.action {
		case replica.Follow:
			e.record(fmt.Sprintf("%s had no room to keep a version of %s that it removed or replaced: %s; "+
				"only a backup may still have the old content", e.node, files, examples))
			t.notBefore = now.Add(time.Hour) // a large file may be replaced all the time
		case replica.Merge:
			if key.removal {
				files, examples = "the removal of "+files, examples+"; see 'understudy files versions PATH'"
			}
			e.record(fmt.Sprintf("%s merged %s from %s: %s", e.node, files, key.peer, examples))
		case replica.Conflict:
			e.record(fmt.Sprintf("%s changed on both %s and %s. The version of %[2]s stays, and the other is kept as %[4]s; "+
				"see 'understudy files conflicts'", files, e.node, key.peer, examples))
		case replica.Undelete:
			e.record(fmt.Sprintf("%s is no longer active and takes back its unconfirmed removal of %s: %s", e.node, files, examples))
		case replica.Revert:
			e.record(fmt.Sprintf("%s reverted %s that changed there while it was not active, or that it found in a replaced folder: %s; "+
				"see 'understudy files versions PATH', or versions/FOLDER/local on a runner", e.node, files, examples))
			t.notBefore = now.Add(time.Hour) // a service that writes on standbys must not flood the history
		}
	}
}
