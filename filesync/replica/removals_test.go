package replica

import (
	"fmt"
	"slices"
	"strings"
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

func TestPlaceOfMost(t *testing.T) {
	for names, want := range map[string]Place{
		"a b":                     {},
		"d/a e/a":                 {},
		"d/a d/b e/a":             {"d", 2},
		"d/e/a d/e/b d/f/a d/f/b": {"d", 4},
		"d/e/a d/e/b d/a":         {"d/e", 2},
	} {
		files := set{}
		for name := range strings.FieldsSeq(names) {
			files.put(name, true)
		}
		if got := placeOfMost(files); got != want {
			t.Errorf("%s: got %v, want %v", names, got, want)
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

// link creates one more name of the same file.
func (f *activeFolder) link(name string) *Entry {
	e := f.Found(name, Content{Data: "1"}, Application)
	e.Inode, e.Linked = 1, true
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

// write creates numbered files that have the current time, plus an offset.
func (f *activeFolder) write(from, count int, offset time.Duration) {
	for i := from; i < from+count; i++ {
		e := f.Found(fmt.Sprint(i), Content{Data: fmt.Sprint(i), ModTime: f.now.Add(offset).UnixNano()}, Application)
		e.Inode = uint64(i)
		f.Put(e, f.now)
	}
}

// pass lets time pass, and decides on the removals as package filesync does.
func (f *activeFolder) pass(d time.Duration) {
	f.confirmEarly()
	if f.now = f.now.Add(d); f.RemovalsDue(f.now) {
		f.store(f.JudgeRemovals(f.Unjudged(), f.now))
	}
}

func TestASpoolIsNoMassRemoval(t *testing.T) {
	for name, c := range map[string]struct {
		queued, batch int
		pause, offset time.Duration
	}{
		"a mail a second":          {queued: 1, batch: 1, pause: time.Second},
		"ten at once":              {queued: 10, batch: 10, pause: 2 * time.Second},
		"a long queue":             {queued: 50, batch: 1, pause: time.Second},
		"over a thousand a minute": {queued: 20, batch: 20, pause: time.Second},
		"locks dated ahead":        {queued: 1, batch: 1, pause: time.Second, offset: time.Hour},
	} {
		f, next := newActiveFolder(3), 3
		f.write(next, c.queued, c.offset)
		for range 2 * removalWindow / c.pause {
			f.remove(next, c.batch)
			f.write(next+c.queued, c.batch, c.offset)
			next += c.batch
			f.pass(c.pause)
		}
		if f.pass(removalDelay); f.Held() > 0 || len(f.Unjudged()) > 0 {
			t.Errorf("%s: %d held, %d unjudged", name, f.Held(), len(f.Unjudged()))
		}
	}
}

func TestWhichRemovalsCount(t *testing.T) {
	for name, c := range map[string]struct {
		old, young int  // the files in the folder; they are removed in this order
		batch      int  // so many a second
		replaced   bool // by as many new files
		spool      bool // a mail passes through each second
		held       int
	}{
		"rm -r after an upload":          {young: 60, batch: 60, held: 60},
		"a slow rm -r after an upload":   {young: 30, batch: 1, held: 20},
		"a slow rm -r of old and young":  {old: 8, young: 8, batch: 1, held: 6},
		"a slow rm -r beside a spool":    {young: 30, batch: 1, spool: true, held: 40},
		"ten old files beside a spool":   {old: 10, batch: 1, spool: true},
		"everything is replaced":         {old: 60, batch: 60, replaced: true, held: 60},
		"everything is replaced, slowly": {old: 30, batch: 1, replaced: true, held: 20},
		"young files are replaced":       {young: 60, batch: 60, replaced: true},
	} {
		f := newActiveFolder(0)
		f.write(0, c.old, -removalWindow)
		f.write(c.old, c.young, 0)
		for i := 0; i < c.old+c.young; i += c.batch {
			if f.remove(i, c.batch); c.replaced {
				f.write(1000+i, c.batch, 0)
			}
			if c.spool {
				f.write(2000+i, 1, 0)
				f.remove(2000+i, 1)
			}
			f.pass(time.Second)
		}
		if f.Held() != c.held {
			t.Errorf("%s: %d held, want %d", name, f.Held(), c.held)
		}
	}
}

func TestARenameDoesNotShrinkTheFolder(t *testing.T) {
	f := newActiveFolder(0)
	f.write(0, 40, 0)
	var found []*Entry
	for i := range 40 { // one scan finds that 20 files are renamed, and 20 replaced
		e := *f.Get(fmt.Sprint(i))
		e.Name, e.Inode = fmt.Sprint("new", i), uint64(i+i/20*100)
		found = slices.Insert(found, 0, &e)
		found = append(found, f.NotFound(fmt.Sprint(i), Application))
	}
	f.store(RemovalsFirst(found))
	if f.pass(removalPause); f.Held() > 0 {
		t.Errorf("%d held", f.Held())
	}
}

// The index does not record how large the folder was.
func TestYoungFilesCountAfterARestart(t *testing.T) {
	f, restarted := newActiveFolder(0), newActiveFolder(0)
	f.write(0, 20, 0)
	f.remove(0, 20)
	restarted.store(f.Unjudged())
	if restarted.pass(removalPause); restarted.Held() != 20 {
		t.Errorf("%d held", restarted.Held())
	}
}

func TestConfirmedRemovalsAreForgotten(t *testing.T) {
	f := newActiveFolder(3)
	f.AllowMassRemoval = true
	for i := range 3 {
		f.remove(i, 1)
		f.pass(2 * removalWindow)
	}
	if m := f.removals; len(m.confirmed) > 1 || len(m.early) > 1 {
		t.Errorf("remembered: %v, %v", m.confirmed, m.early)
	}
}

// The old names of large files reach the index long before the new ones, which must be hashed.
func TestLaterRemovalsAloneCauseNoHold(t *testing.T) {
	for name, c := range map[string]struct {
		earlier int // files that are removed before the first judgement
		young   bool
		renamed bool // the later ones
		held    int
	}{
		"renames":                 {renamed: true},
		"a removal, then renames": {earlier: 1, renamed: true},
		"a spool, then renames":   {earlier: 20, young: true, renamed: true},
		"rm -r":                   {held: 40},
		"rm -r that began before": {earlier: 1, held: 41},
	} {
		f := newActiveFolder(100)
		if c.young {
			f.write(0, c.earlier, 0)
		}
		if f.remove(0, c.earlier); c.young {
			f.write(200, c.earlier, 0)
		}
		unjudged := f.Unjudged()
		f.remove(50, 40)
		if n := f.store(f.JudgeRemovals(unjudged, f.now)); n > 0 {
			t.Errorf("%s: %d held or confirmed before the new names can be known", name, n)
		}
		for i := 50; c.renamed && i < 90; i++ {
			f.create(fmt.Sprint("new", i), i)
		}
		if f.pass(removalPause); f.Held() != c.held || len(f.Unjudged()) > 0 {
			t.Errorf("%s: %d held, want %d; %d unjudged", name, f.Held(), c.held, len(f.Unjudged()))
		}
	}
}

func TestARemovalThatNeverPausesIsHeld(t *testing.T) {
	f := newActiveFolder(100)
	f.remove(0, 5)
	for round := range 2 {
		unjudged := f.Unjudged()
		f.remove(5+20*round, 20)
		if f.now = f.now.Add(removalDelay); f.RemovalsDue(f.now) {
			f.store(f.JudgeRemovals(unjudged, f.now))
		}
	}
	if f.Held() != 45 {
		t.Errorf("%d held, want all 45", f.Held())
	}
}

func TestEachNewNameStandsForOneHardLink(t *testing.T) {
	for newNames, held := range map[int]int{30: 0, 1: 29} {
		f := newActiveFolder(0)
		for i := range 30 {
			f.link(fmt.Sprint(i))
		}
		f.remove(0, 30)
		for i := range newNames {
			f.create(fmt.Sprint("new", i), 1)
		}
		if f.pass(removalPause); f.Held() != held {
			t.Errorf("with %d new names: %d held, want %d", newNames, f.Held(), held)
		}
	}
}

// The names that remain must not excuse one part of the removed names after the other.
func TestRemovedHardLinksAreHeld(t *testing.T) {
	f := newActiveFolder(0)
	for i := range 100 {
		f.Peer("b").Receive(f.link(fmt.Sprint(i)), f.now)
	}
	f.remove(0, 95)
	if n := f.confirmEarly(); n > 0 {
		t.Errorf("%d removals are confirmed early", n)
	}
	if f.pass(removalPause); f.Held() != 90 {
		t.Errorf("%d removals are held, want 90", f.Held())
	}
}

// Mail moves from new/N to cur/N:2, and then to cur/N:2,S, faster than a standby follows.
func TestFilesThatAreRenamedTwiceAreNotHeld(t *testing.T) {
	f := newActiveFolder(30)
	for round := range 2 {
		f.remove(30*round, 30)
		for i := range 30 {
			f.create(fmt.Sprint(30*(round+1)+i), i)
		}
	}
	if f.pass(removalPause); f.Held() != 0 || len(f.Unjudged()) != 0 {
		t.Errorf("%d removals are held and %d are not judged, want none", f.Held(), len(f.Unjudged()))
	}
}
