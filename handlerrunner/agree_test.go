package handlerrunner

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func write(t *testing.T, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// Both standbys hold an election at the same time. They elect the same node for the same epoch, and
// one of them writes it first.
func TestElectorsAgree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		go w.client()
		defer w.end()
		for _, command := range [][]string{{"trio"}, {"kill-postgres", "a"}} {
			if err := w.do(command); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(3 * time.Second)
		synctest.Wait()
		w.mu.Lock()
		defer w.mu.Unlock()
		by := map[string]bool{}
		for _, a := range w.assignments {
			if a.Epoch != 2 || a.Node != w.assignments[0].Node {
				t.Errorf("%s elected %s for epoch %d and %s elected %s, want the same node for epoch 2", a.By, a.Node, a.Epoch, w.assignments[0].By, w.assignments[0].Node)
			}
			by[a.By] = true
		}
		if len(by) != 2 {
			t.Errorf("electors %v, want both standbys", by)
		}
	})
}

// An active node that loses its lock is closed before another one opens, no matter when during a
// renewal the network fails.
func TestOneIsOpenAtATime(t *testing.T) {
	for _, wait := range []time.Duration{0, 50, 100, 150, 200, 250, 300} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			go w.client()
			defer w.end()
			if err := w.do([]string{"trio"}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(wait * time.Millisecond)
			if err := w.do([]string{"isolate", "a"}); err != nil {
				t.Fatal(err)
			}
			a, b := w.hosts["a"].handler, w.hosts["b"].handler
			var closed, opened time.Time
			for began := time.Now(); time.Since(began) < 6*time.Second; time.Sleep(time.Millisecond) {
				if closed.IsZero() && a.Mode() == cluster.Closed {
					closed = time.Now()
				}
				if opened.IsZero() && b.Mode() == cluster.MajorityMode {
					opened = time.Now()
				}
			}
			if closed.IsZero() || opened.IsZero() || !closed.Before(opened) {
				t.Errorf("a closed at %s and b opened at %s, want a to close first", closed, opened)
			}
			if v := b.View(); v.Elected.Epoch != 2 || v.Leader.Node != "b" || !v.Leader.Ready {
				t.Errorf("b sees %+v and %+v, want itself active in epoch 2", v.Elected, v.Leader)
			}
			r := b.Report(t.Context())
			if !r.Open || r.State != cluster.Active || r.Epoch != 2 || r.Cluster != "scenario" || r.LagBytes == nil || len(r.History) != 2 || len(r.Services) != 2 {
				t.Errorf("b reports %+v, want it open and active in epoch 2", r)
			}
			if age := time.Since(r.ObservedAt); age > 2*tick {
				t.Errorf("b reports an observation that is %s old", age)
			}
			if r := a.Report(t.Context()); r.Open || r.Epoch != 1 {
				t.Errorf("a reports %+v, want it closed in epoch 1", r)
			}
		})
	}
}
