package replica

import (
	"testing"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"
)

// fileAt returns the file x in a version that the process with ID 7 made.
func fileAt(counter uint64, data string) *Entry {
	version := protocol.Vector{Counters: []protocol.Counter{{ID: 7, Value: counter}}}
	return &Entry{Name: "x", State: Present, Content: Content{Data: data}, Version: version}
}

// activeWithPeer returns an active node with ID 7, whose peer has announced an entry.
func activeWithPeer(theirs *Entry) *Replica {
	r := New(Config{Node: "a", ID: 7})
	r.SetActive("a")
	r.Connect("b", false, time.Time{})
	r.Peer("b").Receive(theirs, time.Time{})
	r.Peer("b").SetReady(true)
	return r
}

// A virtual machine was reverted to a snapshot with its memory, so the counter has gone back.
func TestVersionsGrowAfterTheMemoryWasReverted(t *testing.T) {
	before := fileAt(500, "before")
	fetched := New(Config{ID: 7})
	fetched.Put(before, time.Time{})
	for name, r := range map[string]*Replica{"fetched": fetched, "only announced": activeWithPeer(before)} {
		if e := r.Found("x", Content{Data: "after"}, Application); before.Version.GreaterEqual(e.Version) {
			t.Errorf("%s: a change gets version %v after %v", name, e.Version, before.Version)
		}
	}
}

func TestOneVersionWithTwoContentsIsAConflict(t *testing.T) {
	deleted := &Entry{Name: "x", State: Deleted, Version: fileAt(1, "").Version}
	for want, theirs := range map[Action]*Entry{Conflict: fileAt(1, "theirs"), Keep: deleted} {
		r := activeWithPeer(theirs)
		r.Put(fileAt(1, "mine"), time.Time{})
		if got := r.Decide("x").Action; got != want || len(r.Peer("b").Unsent()) != 1 {
			t.Errorf("action %d, want %d; unsent: %v", got, want, r.Peer("b").Unsent())
		}
	}
}
