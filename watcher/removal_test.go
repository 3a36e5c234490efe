package watcher

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestAnInterruptedRemovalIsFinished(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		b.network.strays = []string{"10.0.0.4"}
		defer b.run()()
		view := trio()
		view.Removed = map[string]cluster.Tombstone{"node4": {Node: "node4", At: time.Now()}}
		b.views <- view
		expect := func(after time.Duration, want ...string) {
			t.Helper()
			time.Sleep(after)
			b.network.change(func() {
				if !slices.Equal(b.network.removals, want) {
					t.Errorf("after another %s: asked to remove %q, want %q", after, b.network.removals, want)
				}
			})
		}
		expect(cluster.WithdrawTime - time.Second)
		expect(2*finishEvery, "node4")
		expect(time.Minute, "node4") // the tombstone alone causes no request
	})
}
