package watcher

import (
	"testing"
	"testing/synctest"
	"time"
)

// longEnough is the longest time until the verdict names an unusable leader.
const longEnough = unusableAfter + 3*(tryTimeout+2*tryEvery)

func TestVerdictNamesAnUnusableLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		n := b.network
		defer b.run()()
		expect := func(silent string, after time.Duration, want string) {
			t.Helper()
			n.change(func() { n.silent = silent })
			time.Sleep(after)
			if got := b.report().UnusableLeader; got != want {
				t.Errorf("the unusable leader is %q, want %q", got, want)
			}
		}
		for range 5 { // one answer restarts the count
			expect("node3", unusableAfter, "")
			expect("", 2*tryTimeout, "")
		}
		expect("node3", longEnough, "node3")
		n.change(func() { n.leader = "node2" })
		expect("node2", unusableAfter, "") // so does another leader
		expect("node2", longEnough, "node2")
		expect("", 2*tryTimeout, "")
	})
}
