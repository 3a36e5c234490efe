package checkrunner

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Leader units count only on the active node, and a unit that dies is noticed at once.
func TestLeaderUnits(t *testing.T) {
	withCheckRunner(t, func(b *fixture) { b.units.set("worker.service", cluster.No) }, func(b *fixture) {
		advance(10 * time.Second)
		for _, p := range b.agent.since(cluster.CheckServices, 0) {
			if !p.ok {
				t.Errorf("a standby's check fails for a leader unit: %s", p.output)
			}
		}
		s, _ := followingTrio()
		s.view.Leader.Node = "node2"
		b.views <- s.view
		advance(time.Second) // it may take a moment to start
		b.units.set("worker.service", cluster.Yes)
		advance(10*time.Second + 321*time.Millisecond)
		for _, p := range b.agent.since(cluster.CheckServices, 0) {
			if !p.ok {
				t.Errorf("the new active fails while its leader unit starts: %s", p.output)
			}
		}
		b.units.set("worker.service", cluster.No)
		died := time.Since(b.agent.start)
		b.units.changes <- "worker.service"
		synctest.Wait()
		posts := b.agent.since(cluster.CheckServices, died)
		if len(posts) != 1 || posts[0].ok || posts[0].output != "not running: worker.service (seen)" {
			t.Errorf("a dead leader unit: %v", posts)
		}
	})
}

// After a boot, the units wait for handler-runner, and then for their dependencies. The node can be
// elected meanwhile, and would hand over if its check failed.
func TestQueuedUnitsAfterABootDoNotFailTheCheck(t *testing.T) {
	for name, deadFor := range map[string]time.Duration{"handler-runner is first": 0, "check-runner is first": 70 * time.Second} {
		t.Run(name, func(t *testing.T) {
			withCheckRunner(t, func(b *fixture) {
				b.units.details = map[cluster.Tri]string{cluster.No: "dead", cluster.Unknown: "start is queued"}
				b.units.set("worker.service", cluster.No)
				b.units.set("web.service", cluster.Unknown)
				if deadFor > 0 {
					b.units.set("web.service", cluster.No)
				}
			}, func(b *fixture) {
				advance(deadFor + time.Second)
				if posts := b.agent.since(cluster.CheckServices, 0); posts[len(posts)-1].ok != (deadFor == 0) {
					t.Errorf("before the start: %+v", posts)
				}
				b.units.set("web.service", cluster.Unknown)
				advance(10 * time.Second)
				s, _ := followingTrio()
				s.view.Leader.Node = "node2"
				b.views <- s.view
				advance(time.Second)
				b.units.set("worker.service", cluster.Unknown)
				advance(20 * time.Second)
				for _, p := range b.agent.since(cluster.CheckServices, deadFor+ttl) {
					if !p.ok {
						t.Errorf("while the units are queued: %+v", p)
						break
					}
				}
				advance(time.Minute)
				if posts := b.agent.since(cluster.CheckServices, 0); posts[len(posts)-1].ok {
					t.Error("the units may stay queued for ever")
				}
			})
		})
	}
}

// A failed check would hand over, and the same would happen on the next node.
func TestASlowLeaderUnitDoesNotFailTheCheck(t *testing.T) {
	withCheckRunner(t, func(b *fixture) { b.units.set("worker.service", cluster.Unknown); b.units.detail = "start" }, func(b *fixture) {
		s, _ := followingTrio()
		s.view.Leader.Node = "node2"
		b.views <- s.view
		advance(50 * time.Second)
		b.units.set("worker.service", cluster.Yes)
		advance(20 * time.Second)
		last := time.Duration(0)
		for _, p := range b.agent.since(cluster.CheckServices, 0) {
			if !p.ok || p.at-last >= ttl {
				t.Errorf("after a post at %s: %+v", last, p)
			}
			last = p.at
		}
	})
}

// With RestartSec=0 the unit runs whenever check-runner looks.
func TestCrashLoopWithoutADelayFailsTheCheck(t *testing.T) {
	withCheckRunner(t, func(b *fixture) { b.units.restarts = 7 }, func(b *fixture) {
		crash := func(times int, every time.Duration) {
			for range times {
				advance(every)
				b.units.crash("web.service")
			}
			synctest.Wait()
		}
		last := func() post { posts := b.agent.since(cluster.CheckServices, 0); return posts[len(posts)-1] }
		crash(5, 10*time.Second)
		for _, p := range b.agent.since(cluster.CheckServices, 0) {
			if !p.ok {
				t.Errorf("restarts far apart fail the check: %+v", p)
			}
		}
		crash(6, 2*time.Second)
		if p := last(); p.ok || p.output != "waiting for web.service (restarted recently)" {
			t.Errorf("in a crash loop: %+v", p)
		}
		advance(ttl + time.Second)
		if p := last(); !p.ok {
			t.Errorf("after the crash loop: %+v", p)
		}
	})
}
