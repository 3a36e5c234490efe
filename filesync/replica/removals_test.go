package replica

import (
	"fmt"
	"testing"
	"time"
)

func TestMassRemovals(t *testing.T) {
	for name, c := range map[string]struct {
		files   int
		batches []int // of removals, one after the other
		pause   time.Duration
		renamed bool
		allowed bool
		held    int
	}{
		"a tenth":                    {files: 200, batches: []int{20}},
		"more than a tenth":          {files: 200, batches: []int{21}, held: 21},
		"a thousand":                 {files: 20_000, batches: []int{1000}},
		"more than a thousand":       {files: 20_000, batches: []int{1001}, held: 1001},
		"a few of a small folder":    {files: 12, batches: []int{10}},
		"spread over a minute":       {files: 200, batches: []int{10, 10, 10}, pause: 20 * time.Second, held: 10},
		"spread over more time":      {files: 200, batches: []int{15, 15, 15}, pause: 61 * time.Second},
		"a hold does not time out":   {files: 200, batches: []int{20, 1, 0, 0, 1}, pause: 40 * time.Second, held: 2},
		"a directory is renamed":     {files: 200, batches: []int{200}, renamed: true},
		"a cache that may be purged": {files: 200, batches: []int{200}, allowed: true},
	} {
		r, now := New(Config{Node: "a", ID: 1, AllowMassRemoval: c.allowed}), time.Now()
		r.SetActive("a")
		create := func(name string, inode int) {
			e := r.Found(name, Content{Data: "the same in all files"}, Application)
			e.Inode = uint64(inode)
			r.Put(e, now)
		}
		for i := range c.files {
			create(fmt.Sprint(i), i)
		}
		removed, confirmed := 0, 0
		for _, batch := range c.batches {
			for ; batch > 0; batch, removed = batch-1, removed+1 {
				if c.renamed {
					create(fmt.Sprint("new", removed), removed)
				}
				r.Put(r.NotFound(fmt.Sprint(removed), Application), now)
			}
			for _, e := range r.JudgeRemovals(r.Unjudged(), now) {
				r.Put(e, now)
				if e.State == Deleted {
					confirmed++
				}
			}
			now = now.Add(c.pause)
		}
		if r.Held() != c.held || confirmed != removed-c.held {
			t.Errorf("%s: %d held and %d confirmed, want %d held", name, r.Held(), confirmed, c.held)
		}
	}
}

func TestAHoldSurvivesARestart(t *testing.T) {
	r, now := New(Config{Node: "a", ID: 1}), time.Now()
	r.SetActive("a")
	for i := range 20 {
		r.Put(r.Found(fmt.Sprint(i), Content{}, Application), now)
		r.Put(r.NotFound(fmt.Sprint(i), Application), now)
	}
	restarted := New(Config{Node: "a", ID: 2})
	restarted.SetActive("a")
	for _, e := range r.JudgeRemovals(r.Unjudged(), now) {
		restarted.Put(e, now)
	}
	for i := range 1000 { // by now the removal is far below a tenth
		restarted.Put(restarted.Found(fmt.Sprint("new", i), Content{Data: "new"}, Application), now)
	}
	if confirmed := restarted.JudgeRemovals(restarted.Unjudged(), now); len(confirmed) > 0 || restarted.Held() != 20 {
		t.Errorf("%d confirmed, %d held", len(confirmed), restarted.Held())
	}
}

// activeFolder is an active node with numbered files, and a standby that has them all.
type activeFolder struct {
	*Replica
	now time.Time
}

func newActiveFolder(files int) *activeFolder {
	f := &activeFolder{activeWithPeer(&Entry{Name: "x"}), time.Now()}
	for i := range files {
		f.Peer("b").Receive(f.create(fmt.Sprint(i), i), f.now)
	}
	return f
}

func (f *activeFolder) create(name string, inode int) *Entry {
	e := f.Found(name, Content{Data: fmt.Sprint(inode)}, Application)
	e.Inode = uint64(inode)
	f.Put(e, f.now)
	return e
}

func (f *activeFolder) remove(from, count int) {
	for i := range count {
		f.Put(f.NotFound(fmt.Sprint(from+i), Application), f.now)
	}
}

func (f *activeFolder) store(entries []*Entry) int {
	for _, e := range entries {
		f.Put(e, f.now)
	}
	return len(entries)
}

func (f *activeFolder) confirmEarly() int { return f.store(f.ConfirmEarly(f.Unjudged(), f.now)) }

func TestFewRemovalsAreConfirmedEarly(t *testing.T) {
	for name, c := range map[string]struct {
		files   int
		batches []int
		pause   time.Duration
		want    int
	}{
		"ten":                  {files: 1000, batches: []int{10}, want: 10},
		"a quick rm -r":        {files: 1000, batches: []int{11}},
		"a slow rm -r":         {files: 1000, batches: []int{4, 4, 4, 4}, pause: 100 * time.Millisecond, want: 8},
		"ten now and then":     {files: 1000, batches: []int{10, 10, 10}, pause: 2 * time.Second, want: 30},
		"they add up to a lot": {files: 200, batches: []int{10, 10, 10}, pause: 2 * time.Second, want: 20},
	} {
		f, removed, confirmed := newActiveFolder(c.files), 0, 0
		for _, batch := range c.batches {
			f.remove(removed, batch)
			removed, confirmed, f.now = removed+batch, confirmed+f.confirmEarly(), f.now.Add(c.pause)
		}
		if confirmed != c.want {
			t.Errorf("%s: %d confirmed, want %d", name, confirmed, c.want)
		}
	}
}

func TestALockFileIsNoMassRemoval(t *testing.T) {
	f := newActiveFolder(1)
	for i := range 2 * maxRemovals {
		if f.remove(0, 1); f.confirmEarly() != 1 {
			t.Fatalf("removal %d has to wait", i)
		}
		f.create("0", i)
	}
}

func TestOnlyRenamesPassAHold(t *testing.T) {
	f := newActiveFolder(100)
	f.remove(0, 11)
	f.store(f.JudgeRemovals(f.Unjudged(), f.now))
	for i := range 5 { // the hold stays, although few files are left in it
		f.create(fmt.Sprint(i), i)
	}
	f.remove(50, 2)
	renamed := f.create("new", 50)
	if n := f.confirmEarly(); n != 0 {
		t.Errorf("%d confirmed before the standby has the new name", n)
	}
	f.Peer("b").Receive(renamed, f.now)
	if n := f.confirmEarly(); n != 1 || f.Get("50").State != Deleted {
		t.Errorf("%d confirmed, want only the rename", n)
	}
}

// A removal that was found after Unjudged may be a rename whose new name no scan has seen yet.
func TestALaterRemovalIsNotConfirmedEarly(t *testing.T) {
	f := newActiveFolder(2)
	f.store([]*Entry{f.Found("dir", Content{Kind: Dir}, Application)})
	f.store([]*Entry{f.NotFound("dir", Application)})
	f.remove(0, 1)
	unjudged := f.Unjudged()
	f.remove(1, 1)
	if list := f.ConfirmEarly(unjudged, f.now); len(list) != 1 || list[0].Name != "0" {
		t.Errorf("confirmed: %v", list)
	}
}

func TestAnOldNameStaysIfTheRenameArrivesAfterTodo(t *testing.T) {
	old, renamed := fileAt(1, "data"), fileAt(2, "data")
	renamed.Name = "y"
	r := activeWithPeer(old)
	r.SetActive("b")
	r.Put(old, time.Time{})
	r.Todo()
	r.Peer("b").Receive(renamed, time.Time{})
	r.Peer("b").Receive(&Entry{Name: "x", State: Deleted, Version: fileAt(3, "").Version}, time.Time{})
	if got := r.Decide("x").Action; got != Later {
		t.Errorf("action %d", got)
	}
}

// The files that were written before such a removal may not be in the index yet.
func TestALaterRemovalIsNotConfirmedByAJudgement(t *testing.T) {
	f := newActiveFolder(1)
	f.store([]*Entry{f.Found("dir", Content{Kind: Dir}, Application), f.Found("dir/x", Content{}, Application)})
	f.store([]*Entry{f.NotFound("dir", Application), f.NotFound("0", Application)})
	unjudged := f.Unjudged()
	f.store([]*Entry{f.NotFound("dir/x", Application)})
	if n := f.store(f.JudgeRemovals(unjudged, f.now)); n != 1 || f.Get("0").State != Deleted {
		t.Errorf("%d confirmed, want only the earlier file", n)
	}
	if !f.RemovalsDue(f.now.Add(removalPause)) || f.store(f.JudgeRemovals(f.Unjudged(), f.now)) != 2 {
		t.Error("the next judgement does not confirm the rest")
	}
}

func TestARemovalTakesBackOnlyRenamesThatNoManagerHasFollowed(t *testing.T) {
	f := newActiveFolder(3)
	for i := range 3 {
		f.create(fmt.Sprint(10+i), i)
	}
	f.remove(0, 3)
	f.store(f.JudgeRemovals(f.Unjudged(), f.now))
	f.Peer("b").Receive(f.Get("0"), f.now)
	f.Peer("b").Disconnect()
	f.store(f.WithOldNames([]*Entry{f.NotFound("10", Application), f.NotFound("11", Application)}))
	for name, want := range map[string]State{"0": Deleted, "1": Removing, "2": Deleted} {
		if got := f.Get(name).State; got != want {
			t.Errorf("%s has state %d, want %d", name, got, want)
		}
	}
	if n := f.confirmEarly(); n != 3 {
		t.Errorf("%d confirmed, want the two files and the old name", n)
	}
}
