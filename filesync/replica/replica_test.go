package replica

import (
	"math"
	"slices"
	"strings"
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

func TestALaterVersionNeedsNoRepair(t *testing.T) {
	deleted := &Entry{Name: "x", State: Deleted, Version: fileAt(2, "").Version}
	for want, theirs := range map[Action]*Entry{Repair: fileAt(1, "data"), Follow: deleted} {
		r, mine := activeWithPeer(theirs), fileAt(1, "data")
		r.SetActive("b")
		mine.Drifted = true
		r.Put(mine, time.Time{})
		if got := r.Decide("x").Action; got != want {
			t.Errorf("action %d, want %d", got, want)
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

func TestRenamedFilesArriveBeforeTheirOldNamesAreReplaced(t *testing.T) {
	for _, c := range []struct {
		before, after map[string]string // the data of each name
		rounds        string
	}{
		{map[string]string{"a": "1"}, map[string]string{"a": "2", "b": "1"}, "b a "},
		{map[string]string{"a": "2", "b": "1"}, map[string]string{"a": "3", "b": "2", "c": "1"}, "c b a "},
		{map[string]string{"a": "1", "b": "2"}, map[string]string{"a": "2", "b": "1"}, "ab "}, // a swap
	} {
		r := activeWithPeer(&Entry{Name: "x"})
		r.SetActive("b")
		for name, data := range c.before {
			e := fileAt(1, data)
			e.Name = name
			r.Put(e, time.Time{})
		}
		for name, data := range c.after {
			e := fileAt(2, data)
			e.Name = name
			r.Peer("b").Receive(e, time.Time{})
		}
		var rounds string
		for range 4 {
			var batch []*Entry
			for _, name := range r.Todo() {
				if step := r.Decide(name); step.New != nil {
					batch, rounds = append(batch, step.New), rounds+name
				}
			}
			for _, e := range batch {
				r.Put(e, time.Time{})
			}
			rounds += " "
		}
		if !slices.Equal(strings.Fields(rounds), strings.Fields(c.rounds)) {
			t.Errorf("%v to %v: the rounds are %q, want %q", c.before, c.after, rounds, c.rounds)
		}
	}
}

func TestWhichFilesAreObsolete(t *testing.T) {
	deleted := &Entry{Name: "x", State: Deleted, Version: fileAt(2, "").Version}
	mine, local := fileAt(1, "mine"), &Entry{Name: "x", State: Present, Content: Content{Data: "mine"}}
	for name, c := range map[string]struct {
		active string
		mine   *Entry
		theirs []*Entry
		want   bool
	}{
		"removed":              {"b", mine, []*Entry{deleted}, true},
		"replaced":             {"b", mine, []*Entry{fileAt(2, "theirs")}, true},
		"merged":               {"a", mine, []*Entry{deleted}, false},
		"from another standby": {"c", mine, []*Entry{deleted}, false},
		"a local change":       {"b", local, []*Entry{deleted}, false},
		"a compaction":         {"b", mine, []*Entry{named("new", fileAt(2, "theirs")), deleted}, false},
		"a conflict's loser":   {"b", mine, []*Entry{named(conflictName(".", mine), fileAt(2, "mine")), deleted}, false},
	} {
		r := activeWithPeer(&Entry{Name: "x"})
		r.SetActive(c.active)
		r.Put(c.mine, time.Time{})
		for _, e := range c.theirs {
			r.Peer("b").Receive(e, time.Time{})
		}
		for _, e := range c.theirs {
			r.NoteFailure(e.Name, true, time.Time{}) // so a removal does not wait for it
		}
		if step := r.Decide("x"); step.New == nil || step.Obsolete != c.want {
			t.Errorf("%s: the step is %+v", name, step)
		}
	}
}

// A file that takes the place of a directory arrives after the removals, and may hold their data.
func TestWhichFilesOfAReplacedDirectoryAreObsolete(t *testing.T) {
	for kind, want := range map[Kind]bool{File: false, Symlink: true, Dir: true} {
		r := activeWithPeer(&Entry{Name: "x"})
		r.SetActive("b")
		for _, name := range []string{"up", "up/sub"} {
			dir := named(name, fileAt(1, ""))
			dir.Kind = Dir
			r.Put(dir, time.Time{})
		}
		r.Put(named("up/sub/x", fileAt(1, "part")), time.Time{})
		theirs := named("up", fileAt(2, ""))
		theirs.Kind = kind
		r.Peer("b").Receive(theirs, time.Time{})
		r.Peer("b").Receive(&Entry{Name: "up/sub/x", State: Deleted, Version: theirs.Version}, time.Time{})
		if step := r.Decide("up"); step.New != nil {
			r.Put(step.New, time.Time{})
		}
		if step := r.Decide("up/sub/x"); step.New == nil || step.Obsolete != want {
			t.Errorf("kind %d: the step is %+v", kind, step)
		}
	}
}

func TestWhenAFileWasReplaced(t *testing.T) {
	for name, c := range map[string]struct {
		active             string
		mine, theirs, want int64
	}{
		"from the active node":       {"b", 10, 20, 20},
		"from another standby":       {"c", 10, 20, 20},
		"the active node is unknown": {"", 10, 20, 20}, // as just after a partition
		"from an older node":         {"b", 10, 0, 0},
		"a clock that is behind":     {"b", 10, 5, 10},
	} {
		mine, theirs := fileAt(1, "mine"), fileAt(2, "theirs")
		mine.Since, theirs.Since = c.mine, c.theirs
		r := activeWithPeer(theirs)
		r.SetActive(c.active)
		r.Put(mine, time.Time{})
		if step := r.Decide("x"); step.Action != Follow || step.ReplacedAt != c.want {
			t.Errorf("%s: the step is %+v", name, step)
		}
	}
}

// The counter would wrap around, and the next upload would look as if every node had it.
func TestARunnerCannotRaiseTheCounter(t *testing.T) {
	r := activeWithPeer(&Entry{Name: "x"})
	r.Connect("runner", true, time.Time{})
	r.Peer("runner").Receive(fileAt(math.MaxUint64, "attack"), time.Time{})
	r.Put(r.Found("upload", Content{Data: "new"}, Application), time.Time{})
	if unsent := r.Peer("b").Unsent(); len(unsent) != 1 {
		t.Errorf("b lacks %v, want the upload", unsent)
	}
}

// b has what a crash left of x, and c a later version than the active node's. If the conflict came
// first, the stale content would win it, and then a second one against c.
func TestALaterVersionComesBeforeAConflict(t *testing.T) {
	torn := fileAt(1, "torn")
	torn.Version.Counters[0].ID = 8
	r := activeWithPeer(torn)
	r.Put(fileAt(1, "stale"), time.Time{})
	r.Connect("c", false, time.Time{})
	r.Peer("c").Receive(fileAt(2, "acknowledged"), time.Time{})
	r.Peer("c").SetReady(true)
	if step := r.Decide("x"); step.Action != Merge || step.Peer != "c" {
		t.Errorf("action %d from %s", step.Action, step.Peer)
	}
}

// A removal was still held when a crash left a new, empty file under that name.
func TestAFileAfterACrashConflictsWithOneWhoseRemovalWasHeld(t *testing.T) {
	r, intact := New(Config{ID: 7}), fileAt(1, "data")
	r.Put(intact, time.Time{})
	r.Put(r.NotFound("x", Application), time.Time{})
	if e := r.Found("x", Content{}, Either); e.includes(intact) {
		t.Errorf("version %v replaces %v without a conflict", e.Version, intact.Version)
	}
}

// Strangers may start any number of waits.
func TestUnsentIsListedOnceForEachChange(t *testing.T) {
	r := activeWithPeer(&Entry{Name: "x"})
	p := r.Peer("b")
	for i, name := range []string{"one", "two"} {
		r.Put(r.Found(name, Content{Data: name}, Application), time.Time{})
		if got := p.Unsent(); len(got) != i+1 || &got[0] != &p.Unsent()[0] {
			t.Errorf("after %s: the list %v is wrong, or was made again", name, got)
		}
	}
	p.Receive(r.Get("one"), time.Time{})
	if got := p.Unsent(); len(got) != 1 || got[0].Name != "two" {
		t.Errorf("b lacks %v, want two", got)
	}
}

// An unconfirmed removal has the minority's data, so the file seems unchanged when it returns.
func TestAnOverwriteStaysWithheldIfItIsMovedAwayAndBack(t *testing.T) {
	r := New(Config{Node: "a", ID: 8})
	r.SetMinorities("m", "")
	r.Put(fileAt(1, "majority"), time.Time{})
	r.Put(r.Found("x", Content{Data: "minority"}, Application), time.Time{})
	r.Put(r.NotFound("x", Application), time.Time{})
	r.Put(r.Found("x", Content{Data: "minority"}, Application), time.Time{})
	if !r.Withholds("x") {
		t.Error("peers may take the file")
	}
}

// The program may have closed the file by the time a later version is on offer again.
func TestAFileCountsAsOpenOnlyUntilTheNodesChange(t *testing.T) {
	for name, change := range map[string]func(r *Replica){
		"peer":        func(r *Replica) { r.Peer("b").SetReady(false); r.Peer("b").SetReady(true) },
		"active node": func(r *Replica) { r.SetActive("c"); r.SetActive("a") },
	} {
		r := activeWithPeer(fileAt(2, "later"))
		r.Put(fileAt(1, "mine"), time.Time{})
		r.NoteOpen("x")
		before := r.Decide("x").Action
		change(r)
		if after := r.Decide("x").Action; before != Conflict || after != Merge {
			t.Errorf("%s: actions %d and %d, want %d and %d", name, before, after, Conflict, Merge)
		}
	}
}

// The peer has renamed x to y, and this node has both names. Its application removes y.
func TestTheOldNameOutlivesTheNewOne(t *testing.T) {
	for active, want := range map[string]Action{"a": Keep, "": Later, "b": Follow} {
		r, now := New(Config{Node: "a", ID: 1}), time.Time{}
		r.SetActive(active)
		r.Put(fileAt(1, "data"), now)
		r.Put(named("y", fileAt(2, "data")), now)
		removed := r.NotFound("y", Application)
		removed.Written = 1
		r.Put(removed, now)
		r.Connect("b", false, now)
		b := r.Peer("b")
		b.Receive(named("y", fileAt(2, "data")), now)
		b.Receive(&Entry{Name: "x", State: Deleted, Version: fileAt(3, "").Version}, now)
		b.Receive(r.deletion(removed), now) // the peer follows at once
		b.SetReady(true)
		if got := r.Decide("x").Action; got != want {
			t.Errorf("with the active node %q: action %d, want %d", active, got, want)
		}
	}
}
