package checkrunner

import (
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
