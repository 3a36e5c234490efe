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
			for _, e := range r.JudgeRemovals(now) {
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
	for _, e := range r.JudgeRemovals(now) {
		restarted.Put(e, now)
	}
	for i := range 1000 { // by now the removal is far below a tenth
		restarted.Put(restarted.Found(fmt.Sprint("new", i), Content{Data: "new"}, Application), now)
	}
	if confirmed := restarted.JudgeRemovals(now); len(confirmed) > 0 || restarted.Held() != 20 {
		t.Errorf("%d confirmed, %d held", len(confirmed), restarted.Held())
	}
}
