package filesync

import (
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Of two hosts, b serves as a minority while a is off. When a boots, the leader key still names it
// until b is elected. a must not decide the conflicts in that time.
func TestAFencedNodeThatTheLeaderKeyNamesDecidesNoConflict(t *testing.T) {
	for name, staleTerm := range map[string]bool{"the lock has not expired": false, "handler-runner has not started": true} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("x", "good")
			a.sendTo(b)
			a.stop()
			b.stop()
			must(t, os.WriteFile(a.path("x"), []byte("to"), 0o644))

			var term atomic.Value
			term.Store(cluster.Term{ID: "minority", Serving: true, Minority: true, Epoch: 1})
			b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
			b.opts.LateWrites = time.Minute
			b.run()
			b.sendTo()
			b.write("x", "a day of work")
			b.write("y", "new")
			b.sendTo()

			term.Store(cluster.Term{ID: "minority", Epoch: 1})
			st.change(func(v *cluster.View) { v.Leader.Held = !staleTerm })
			a.boot()
			a.opts.Term = func() cluster.Term { return cluster.Term{ID: "1", Epoch: 1, Serving: staleTerm} }
			a.run()
			has(t, "y", "new", a)
			time.Sleep(time.Second) // the election; a must do nothing in this time
			term.Store(cluster.Term{ID: "2", Serving: true, Epoch: 2})
			st.activate("b", 2)
			eventually(t, "a conflict copy", func() bool { return len(b.engine.Conflicts()) > 0 })
			inSync(t, 2, a, b)
			allHave(t, map[string]string{"x": "a day of work", "y": "new", filepath.Base(string(b.engine.Conflicts()[0].Path)): "to"}, a, b)
		})
	}
}

// A hand-over frees the lock before it waits for the last files.
func TestAServingNodeConfirmsRemovalsWithoutTheLock(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "1")
	a.write("y", "1")
	a.sendTo(b)
	st.change(func(v *cluster.View) { v.Leader.Held, v.Leader.Epoch = false, 2 }) // the epoch marks the view
	eventually(t, "a sees the free lock", func() bool { return a.report().Epoch == 2 })
	a.engine.folders[0].applyRole()
	must(t, os.Remove(a.path("x")))
	a.sendTo(b)
	allHave(t, map[string]string{"y": "1"}, a, b)
}
