package checkrunner

import (
	"errors"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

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

// A registration would give a stalled agent every check to sync.
func TestStalledAgentGetsNoRegistration(t *testing.T) {
	withCheckRunner(t, asIs, func(b *fixture) {
		advance(10 * time.Second)
		b.agent.stallFor(9 * time.Second)
		advance(callTimeout + repostSoon)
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
