package checkrunner

import (
	"errors"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// A healthy node renews every check in time, and does little else.
func TestHealthyNode(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(time.Minute)
		for check, ttl := range cluster.Checks() {
			posts := b.agent.since(check, 0)
			for i, p := range posts {
				if !p.ok {
					t.Errorf("%s fails at %s: %s", check, p.at, p.output)
				}
				if i > 0 && p.at-posts[i-1].at >= ttl {
					t.Errorf("%s was not posted from %s to %s, longer than its TTL of %s", check, posts[i-1].at, p.at, ttl)
				}
			}
			if n, most := len(posts), int(time.Minute/(ttl/3))+3; n == 0 || n > most {
				t.Errorf("%s was posted %d times in a minute, want 1 to %d", check, n, most)
			}
		}
		if got := b.agent.since(cluster.CheckRole, 30*time.Second)[0].output; got != "streaming from node1, timeline 3" {
			t.Errorf("role: %q", got)
		}
		if n := len(b.agent.since(cluster.CheckHeartbeat, 1)); n != 4 {
			t.Errorf("heartbeats in a minute after the first: %d, want 4", n)
		}
		if n := len(b.agent.registered); n != 1 {
			t.Errorf("registered %d times, want once", n)
		}
	})
}

// check-runner registers again when Consul's servers miss an update of a check that then stays the
// same.
func TestServersOutOfSync(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		b.agent.mu.Lock()
		b.agent.outOfSync = true
		b.agent.mu.Unlock()
		advance(syncCheckEvery + syncCheckSoon)
		if inSync, _ := b.agent.ChecksInSync(t.Context()); !inSync {
			t.Error("check-runner did not register again to sync the servers")
		}
		advance(time.Minute)
		if n := len(b.agent.registered); n != 2 {
			t.Errorf("registered %d times, want twice", n)
		}
	})
}

// When the idle connection breaks between two ticks, the port and answer checks fail without delay.
// They pass soon after the database is back.
func TestLostConnectionIsNoticedAtOnce(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10*time.Second + 123*time.Millisecond)
		died := time.Since(b.agent.start)
		b.database.die()
		synctest.Wait()
		for _, check := range []cluster.Check{cluster.CheckPort, cluster.CheckAnswer, cluster.CheckRole} {
			posts := b.agent.since(check, died)
			if len(posts) != 1 || posts[0].ok || posts[0].at != died {
				t.Errorf("%s: %v, want one failure at %s", check, posts, died)
			}
		}
		if posts := b.agent.since(cluster.CheckServices, died); len(posts) != 0 {
			t.Errorf("services were posted: %v", posts)
		}
		advance(3 * time.Second)
		b.database.restart()
		restarted := time.Since(b.agent.start)
		advance(200 * time.Millisecond)
		for _, check := range []cluster.Check{cluster.CheckPort, cluster.CheckAnswer, cluster.CheckRole} {
			if posts := b.agent.since(check, restarted); len(posts) != 1 || !posts[0].ok {
				t.Errorf("%s: %v, want one pass within 200 ms", check, posts)
			}
		}
		// The held connection is back as well: a second death is seen at once.
		advance(2*time.Second + 77*time.Millisecond)
		died = time.Since(b.agent.start)
		b.database.die()
		synctest.Wait()
		if posts := b.agent.since(cluster.CheckPort, died); len(posts) != 1 || posts[0].ok {
			t.Errorf("second death: %v, want one failure at %s", posts, died)
		}
	})
}

// No check fails if only the idle connection is terminated.
func TestTerminatedConnectionAlone(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		close(b.database.lost)
		synctest.Wait()
		b.database.restart()
		advance(10 * time.Second)
		for _, p := range b.agent.since(cluster.CheckPort, 0) {
			if !p.ok {
				t.Errorf("port fails at %s: %s", p.at, p.output)
			}
		}
	})
}

// Without check_fail_fast, nothing is posted for the 5 s of the TTL. Then the check fails with its
// reason.
func TestWithoutFailFast(t *testing.T) {
	withCheckRunner(t, func(b *fixture) {
		b.views <- withOptions(<-b.views, cluster.Options{"check_fail_fast": "false"})
	}, func(b *fixture) {
		advance(10 * time.Second)
		died := time.Since(b.agent.start)
		b.database.die()
		advance(3 * time.Second)
		if posts := b.agent.since(cluster.CheckPort, died); len(posts) > 1 || len(posts) == 1 && !posts[0].ok {
			t.Errorf("posted within the TTL: %v", posts)
		}
		advance(3 * time.Second)
		posts := b.agent.since(cluster.CheckPort, died+time.Second)
		if len(posts) == 0 || posts[0].ok || posts[0].output != "does not accept connections: connection refused" {
			t.Errorf("after the TTL: %v", posts)
		}
	})
}

// The kernel still accepts connections for a frozen server. The answer check fails after a second,
// and the checks that do not need the database continue.
func TestFrozenServer(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		b.database.mu.Lock()
		b.database.hang = true
		b.database.mu.Unlock()
		b.units.mu.Lock()
		b.units.hang = true
		b.units.mu.Unlock()
		advance(ttl/3 + 1100*time.Millisecond)
		posts := b.agent.since(cluster.CheckAnswer, 10*time.Second+1)
		if len(posts) == 0 || posts[len(posts)-1].ok || posts[len(posts)-1].output != "does not answer a query: no answer in time" {
			t.Errorf("answer: %v", posts)
		}
		advance(10 * time.Second)
		for _, check := range []cluster.Check{cluster.CheckPort, cluster.CheckFiles} {
			posts := b.agent.since(check, 15*time.Second)
			if len(posts) < 2 || !posts[0].ok {
				t.Errorf("%s was held up: %v", check, posts)
			}
		}
		posts = b.agent.since(cluster.CheckServices, 17*time.Second)
		if len(posts) == 0 || posts[0].ok {
			t.Errorf("services: %v, want a failure after the TTL", posts)
		}
	})
}

// A change of check_ttl_multiplier changes the TTLs and intervals without a restart.
func TestMultiplierChanges(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		s, _ := followingTrio()
		b.views <- withOptions(s.view, cluster.Options{"check_ttl_multiplier": "3"})
		advance(time.Second)
		last := b.agent.registered[len(b.agent.registered)-1]
		if len(b.agent.registered) != 2 || last[cluster.CheckPort] != 15*time.Second || last[cluster.CheckHeartbeat] != 105*time.Second {
			t.Errorf("registered: %v", b.agent.registered)
		}
		advance(time.Minute)
		if n := len(b.agent.since(cluster.CheckPort, 12*time.Second)); n < 11 || n > 13 {
			t.Errorf("port was posted %d times in a minute, want 12", n)
		}
	})
}

// After a Consul outage, the checks are registered again.
func TestConsulAway(t *testing.T) {
	withCheckRunner(t, func(b *fixture) { b.agent.down = errors.New("connection refused") }, func(b *fixture) {
		set := func(err error) { b.agent.mu.Lock(); b.agent.down = err; b.agent.mu.Unlock() }
		advance(5 * time.Second)
		set(nil)
		advance(2 * time.Second)
		if len(b.agent.registered) != 1 || len(b.agent.since(cluster.CheckPort, 0)) == 0 {
			t.Errorf("after the start without Consul: registered %v", b.agent.registered)
		}
		set(errors.New("connection refused"))
		advance(20 * time.Second)
		set(nil)
		back := time.Since(b.agent.start)
		advance(3 * time.Second)
		if len(b.agent.registered) < 2 {
			t.Error("the checks were not registered again")
		}
		for check := range cluster.Checks() {
			if posts := b.agent.since(check, back); len(posts) == 0 || !posts[0].ok || posts[0].at > back+repostSoon {
				t.Errorf("%s after Consul came back at %s: %v", check, back, posts)
			}
		}
	})
}

// A changed output makes the agent write to Consul's servers. See finding.
func TestPassingChecksKeepTheirOutput(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		for range 5 {
			b.disk.set(func(d *disk) { d.free -= 1 << 30 })
			b.database.mu.Lock()
			b.database.role.LagBytes += 1 << 20
			b.database.mu.Unlock()
			advance(5 * time.Second)
		}
		for check := range cluster.Checks() {
			posts := b.agent.since(check, 5*time.Second)
			if first, last := posts[0], posts[len(posts)-1]; !last.ok || last.output != first.output {
				t.Errorf("%s changed from %+v to %+v", check, first, last)
			}
		}
	})
}

// A registration would give a stalled agent every check to sync.
func TestStalledAgentGetsNoRegistration(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		b.agent.stallFor(9 * time.Second)
		advance(postTimeout + repostSoon)
		if n := len(b.agent.registered); n != 1 {
			t.Errorf("registered %d times, want once", n)
		}
		if len(b.agent.since(cluster.CheckPort, 19*time.Second)) == 0 {
			t.Error("no post after the stall")
		}
	})
}

// An agent without a leader takes seconds for each post. A queue of posts would use up its
// connections, and old failures in it would end a session after the outage.
func TestStalledAgentGetsOnePostOfEachCheck(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		if got, want := b.agent.stallFor(10*time.Minute), len(b.agent.registered[0]); got != want {
			t.Errorf("the agent has %d posts in its queue, want %d", got, want)
		}
	})
}

// check-runner restarts while the agent's disk is full. The agent still has the checks.
func TestStartWhileRegistrationFails(t *testing.T) {
	withCheckRunner(t, func(b *fixture) { b.agent.diskFull = true }, func(b *fixture) {
		for range 3 {
			from := time.Since(b.agent.start)
			advance(2 * time.Second)
			for _, check := range cluster.SessionChecks() {
				if posts := b.agent.since(check, from); len(posts) == 0 || !posts[0].ok {
					t.Errorf("%s after %s: %v", check, from, posts)
				}
			}
		}
		b.agent.mu.Lock()
		b.agent.diskFull = false
		b.agent.mu.Unlock()
		advance(2 * retryEvery)
		if len(b.agent.registered) == 0 {
			t.Error("the checks were not registered once the disk had room")
		}
	})
}

// A standby's role check does not fail in a failover in which it needs two seconds to reconnect.
func TestRegularFailoverDoesNotFlap(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		role := func(change func(*Role)) { b.database.mu.Lock(); change(&b.database.role); b.database.mu.Unlock() }
		advance(10 * time.Second)
		role(func(r *Role) { r.Streaming = false }) // the active died
		advance(time.Second)
		s, _ := followingTrio()
		s.view.Elected = cluster.Assignment{Node: "node3", Epoch: 5}
		s.view.Leader.Held = false
		b.views <- s.view
		role(func(r *Role) { r.UpstreamHost = "" })
		advance(2 * time.Second)
		s.view.Leader = cluster.Leader{Node: "node3", Epoch: 5, Held: true, Ready: true}
		b.views <- s.view
		advance(2 * time.Second)
		role(func(r *Role) { r.UpstreamHost, r.Streaming, r.Timeline = "10.0.0.3", true, 4 })
		advance(10 * time.Second)
		posts := b.agent.since(cluster.CheckRole, 0)
		for i, p := range posts {
			if !p.ok || i > 0 && p.at-posts[i-1].at >= ttl {
				t.Errorf("the role failed, or its TTL ended, at %s: %s", p.at, p.output)
			}
		}
		if last := posts[len(posts)-1]; last.output != "streaming from node3, timeline 4" {
			t.Errorf("at the end: %q", last.output)
		}
	})
}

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

func TestRunnerHasNoChecksOfADatabase(t *testing.T) {
	withCheckRunner(t, func(b *fixture) { b.Kind, b.Database, b.ProbeStorage, b.PublishStorage = cluster.Runner, nil, nil, nil }, func(b *fixture) {
		advance(20 * time.Second)
		want := cluster.Checks()
		maps.DeleteFunc(want, func(c cluster.Check, _ time.Duration) bool { return !c.RunsOn(cluster.Runner) })
		if !maps.Equal(b.agent.registered[0], want) {
			t.Errorf("registered %v, want %v", b.agent.registered[0], want)
		}
		for check := range want {
			if posts := b.agent.since(check, 0); len(posts) == 0 || !posts[0].ok {
				t.Errorf("%s: %v", check, posts)
			}
		}
	})
}

func TestIncompleteOptions(t *testing.T) {
	for name, change := range map[string]func(*Options){
		"node": func(o *Options) { o.Node = "" }, "kind": func(o *Options) { o.Kind = "" },
		"database": func(o *Options) { o.Database = nil }, "files": func(o *Options) { o.Files = nil },
		"disk": func(o *Options) { o.ProbeStorage = nil }, "storage": func(o *Options) { o.PublishStorage = nil },
	} {
		o := healthyStandby().Options
		change(&o)
		if err := Run(t.Context(), o); err == nil {
			t.Errorf("without %s: no error", name)
		}
	}
}
