package chaos

import (
	"errors"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/dev"
)

func rounds(seed uint64, n int, have capabilities) (list [][]Step) {
	random := rand.New(rand.NewPCG(seed, 0))
	for range n {
		list = append(list, draw(random, weightedFaults(have, Kinds()), have))
	}
	return list
}

var all = capabilities{root: true, clock: true}

func TestSeedDeterminesSchedule(t *testing.T) {
	if !reflect.DeepEqual(rounds(7, 50, all), rounds(7, 50, all)) {
		t.Error("the same seed produced different schedules")
	}
	if reflect.DeepEqual(rounds(7, 50, all), rounds(8, 50, all)) {
		t.Error("different seeds produced the same schedule")
	}
}

// Every kind is eventually drawn if it is possible, and never otherwise. Each drawn step is
// implemented and has a bounded duration.
func TestDraw(t *testing.T) {
	for _, have := range []capabilities{all, {root: true}, {clock: true}, {}} {
		seen := make(map[Kind]int)
		followUps := make(map[FollowUp]bool)
		for _, round := range rounds(1, 1000, have) {
			for _, s := range round {
				seen[s.Kind]++
				followUps[s.FollowUp] = true
				if s.Hold > 13*time.Second || s.Gap > 4*time.Second || injectors()[s.Kind] == nil {
					t.Fatalf("%+v", s)
				}
			}
		}
		for _, d := range kinds {
			if may := (have.root || !d.needs.root) && (have.clock || !d.needs.clock); (seen[d.kind] > 0) != may {
				t.Errorf("with %+v: %s was drawn %d times", have, d.kind, seen[d.kind])
			}
		}
		if followUps[ThenIsolate] != have.root {
			t.Errorf("with %+v: follow-ups %v", have, followUps)
		}
	}
}

func TestOptions(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Options)
		want   string
	}{
		"the defaults":     {func(*Options) {}, ""},
		"no time":          {func(o *Options) { o.For = 0 }, "--minutes"},
		"too few nodes":    {func(o *Options) { o.Nodes = 2 }, "at least 3"},
		"an unknown fault": {func(o *Options) { o.Only = []string{"kill-node", "rain"} }, "--only rain"},
		"no fault":         {func(o *Options) { o.Only = nil }, "no selected fault is possible on this machine"},
	} {
		o := Options{For: time.Minute, Nodes: 3, Only: Kinds()}
		c.change(&o)
		err := o.check()
		if (err == nil) != (c.want == "") || err != nil && (!errors.Is(err, dev.ErrUsage) || !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
