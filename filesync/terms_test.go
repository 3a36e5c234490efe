package filesync

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// No upload survives a boot, so the time for late writes does not start again.
func TestANodeThatHasBootedHasNoLateWrites(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "good")
	a.sendTo(b)
	a.stop()
	a.write("upload", "1")
	st.activate("b", 2)
	a.opts.Booted, a.opts.LateWrites = time.Now(), time.Hour
	a.run()
	a.sendTo(b)
	eventually(t, "a closes its term", func() bool {
		s, _ := a.engine.folders[0].state()
		return s.terms.phase(st.term("a")) == termClosed
	})
	a.write("x", "written on a standby")
	allHave(t, map[string]string{"x": "good", "upload": "1"}, a, b)
}

func TestLateWritesEndWithoutConsul(t *testing.T) {
	st, a, b := pair(t)
	a.stop()
	a.opts.LateWrites = 2 * time.Second
	a.run()
	a.sendTo(b)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	a.engine.SetView(cluster.View{})
	eventually(t, "a closes its term", func() bool {
		s, _ := a.engine.folders[0].state()
		return s.terms.phase(st.term("a")) == termClosed
	})
	b.write("x", "good")
	b.sendTo(a)
	a.write("x", "written on a standby")
	allHave(t, map[string]string{"x": "good"}, a, b)
}

func TestLateWritesCountUnlessABootHasEndedTheTerm(t *testing.T) {
	for name, restart := range map[string]func(st *store, a *testNode){
		"no boot": func(st *store, a *testNode) {
			st.activate("b", 3)
			a.run()
		},
		"a new term after the boot": func(st *store, a *testNode) {
			a.opts.Booted = time.Now()
			st.activate("a", 2)
			st.activate("b", 3)
			a.run()
		},
		"the same term after the boot": func(st *store, a *testNode) { // in a paused cluster
			a.opts.Booted = time.Now()
			a.run()
			a.sendTo()
			st.activate("b", 3)
		},
	} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.stop()
			a.opts.LateWrites = time.Hour
			restart(st, a)
			inSync(t, 3, a, b)
			time.Sleep(1500 * time.Millisecond) // followTerms looks once a second
			a.write("late", "1")
			has(t, "late", "1", b)
		})
	}
}
