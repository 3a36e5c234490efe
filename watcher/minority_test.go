package watcher

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// The agent reports a leader for three seconds after the cut, but minority_after counts from the
// cut.
func TestCountsFromTheLastContact(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		time.Sleep(5 * time.Second)
		b.cut()
		b.network.change(func() { b.network.leader, b.network.heard = "node3", time.Now() })
		time.Sleep(3 * time.Second)
		b.expect(cluster.Majority)
		b.network.change(func() { b.network.leader = "" })
		time.Sleep(7*time.Second - time.Millisecond)
		b.expect(cluster.Undecided)
		time.Sleep(2 * time.Millisecond)
		b.expect(cluster.Minority) // minority_after since the cut
	})
}

// A node is not in the minority while a probe succeeds now and then, even without Consul.
func TestFlappingLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		time.Sleep(3 * time.Second)
		b.cut()
		flapped := time.Now()
		for passed := 0; passed < 20; time.Sleep(50 * time.Millisecond) {
			if r := b.report(); r.Verdict == cluster.Minority {
				t.Fatalf("in the minority: %s", r.Reason)
			}
			b.network.change(func() {
				if !b.network.pass["node2"] && time.Since(flapped) > 7*time.Second {
					b.network.pass["node2"], flapped, passed = true, time.Now(), passed+1
				}
			})
		}
	})
}

// Probes that were blocked while Consul had a leader do not count towards minority_after.
func TestProbesBlockedForLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		time.Sleep(3 * time.Second)
		b.network.change(func() { b.network.hang["node2"], b.network.hang["node3"] = true, true })
		time.Sleep(time.Minute)
		b.expect(cluster.Majority)
		b.network.change(func() { b.network.leader = "" }) // Consul elects
		time.Sleep(9 * time.Second)
		b.expect(cluster.Undecided)
		b.network.change(func() { b.network.leader = "node2" })
		time.Sleep(time.Second)
		b.expect(cluster.Majority)
	})
}

// Even with the shortest minority_after, an isolated node never passes through the verdict
// minority, in which it would start to serve.
func TestIsolatedFromTheStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		<-b.views
		v := trio()
		v.Info.Options = cluster.Options{"minority_after": "1s"}
		b.views <- v
		defer b.run()()
		time.Sleep(3 * time.Second)
		b.network.change(func() { b.network.outside = cluster.No })
		b.cut()
		for began := time.Now(); b.report().Verdict != cluster.Isolated; time.Sleep(5 * time.Millisecond) {
			if r := b.report(); r.Verdict == cluster.Minority || time.Since(began) > 10*time.Second {
				t.Fatalf("%s after %s: %s", r.Verdict, time.Since(began), r.Reason)
			}
		}
	})
}
