package registry_test

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// Gossip forgets a removed server after a day; here the test does that at once. A Consul without
// our edit then forgets the server that has its address by now, and cannot reach it as the leader.
func TestConsulKeepsAServerThatReusesAnAddress(t *testing.T) {
	t.Parallel()
	const first, reused = "127.10.1.201", "127.10.1.202"
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	s := registrytest.Start(t, first)
	c := s.Client()
	removed := registrytest.Join(t, reused, first)
	removed.Kill()
	must(t, registry.Retry(ctx, func() error { return c.Raft.RemovePeer(ctx, removed.Config.Name) }))
	must(t, c.Raft.EnsureAutopilot(ctx))

	conf := removed.Config
	conf.Name, conf.DataDir = "successor", t.TempDir()
	// As in a join. Without the record, Consul names the new server after either one, at random.
	must(t, c.Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))
	must(t, c.Store.AddNode(ctx, cluster.Node{Name: conf.Name, Kind: cluster.Manager, Address: reused}))
	registrytest.StartWith(t, conf)
	must(t, c.Raft.WaitVoter(ctx, conf.Name))
	must(t, c.Raft.Transfer(ctx, conf.Name))

	raw, err := api.NewClient(&api.Config{Address: s.Address, Token: s.Token})
	must(t, err)
	must(t, raw.Agent().ForceLeavePrune(removed.Config.Name))
	must(t, wait.Until(ctx, 50*time.Millisecond, func() (bool, error) {
		members, err := raw.Agent().Members(false)
		return len(members) == 2, err
	}))
	for range 10 { // the server handles the event a moment later
		_, err = c.Store.View(ctx)
		must(t, err)
		time.Sleep(50 * time.Millisecond)
	}
}

// Without Raft's pre-vote, a server that hears no leader raises its term. That deposes the next
// leader that reaches it, and so undoes a transfer away from a broken link.
func TestConsulKeepsItsTermWithoutAMajority(t *testing.T) {
	t.Parallel()
	const first, second = "127.10.1.203", "127.10.1.204"
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	leader := registrytest.Start(t, first)
	must(t, leader.Client().Raft.EnsureAutopilot(ctx))
	s := registrytest.Join(t, second, first)
	must(t, leader.Client().Raft.WaitVoter(ctx, s.Config.Name))
	raw, err := api.NewClient(&api.Config{Address: s.Address, Token: leader.Token})
	must(t, err)
	raft := func(key string) any {
		self, err := raw.Agent().Self()
		must(t, err)
		return self["Stats"]["raft"].(map[string]any)[key]
	}
	// This write needs the second server, which thereby learns that it is a voter.
	must(t, leader.Client().Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))
	leader.Kill()
	waitFor(t, "the other server is a candidate", func() bool { return raft("state") == "Candidate" })
	before := raft("term")
	time.Sleep(3 * time.Second) // an election lasts at most 2 s
	if after := raft("term"); after != before {
		t.Errorf("the term rose from %v to %v", before, after)
	}

	// Our builds with Raft 1.5 close the connection at a pre-vote. That must not prevent an election.
	former, err := (&net.ListenConfig{}).Listen(ctx, "tcp", net.JoinHostPort(first, "8300"))
	must(t, err)
	defer former.Close()
	go func() {
		for conn, err := former.Accept(); err == nil; conn, err = former.Accept() {
			_ = conn.(*net.TCPConn).CloseWrite()
			defer conn.Close()
		}
	}()
	waitFor(t, "the server stands for election", func() bool { return raft("term") != before })
}

// A leader that wakes from a pause finds a session's timer overdue, and fails to end the session. A
// Consul without our edit tries again after 10 s, even if the session was renewed all the time.
func TestConsulEndsOnlyExpiredSessions(t *testing.T) {
	t.Parallel()
	const first, ttl, retryAfter = "127.10.1.205", 2 * time.Second, 10 * time.Second
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	paused := registrytest.Start(t, first)
	must(t, paused.Client().Raft.EnsureAutopilot(ctx))
	second, third := registrytest.Join(t, "127.10.1.206", first), registrytest.Join(t, "127.10.1.207", first)
	c := second.Client()
	for _, s := range []*registrytest.Server{second, third} {
		must(t, c.Raft.WaitVoter(ctx, s.Config.Name))
	}
	lease, err := c.Lock.Acquire(ctx, cluster.Leader{Node: second.Config.Name, Epoch: 1}, ttl, nil)
	must(t, err)

	paused.Signal(syscall.SIGSTOP)
	overdue := time.After(2 * ttl)
	go func() {
		for wait.Sleep(ctx, ttl/10) == nil {
			attempt, cancel := context.WithTimeout(ctx, ttl/4)
			_ = lease.Renew(attempt)
			cancel()
		}
	}()
	waitFor(t, "another leader renews the session", func() bool { return lease.Renew(ctx) == nil })
	<-overdue
	paused.Signal(syscall.SIGCONT)
	retried := time.After(retryAfter + time.Second)
	waitFor(t, "the first leader is back", func() bool {
		_ = c.Raft.Transfer(ctx, paused.Config.Name)
		leader, _, _ := c.Raft.Leader(ctx)
		return leader == paused.Config.Name
	})

	// A leader refuses writes during a transfer. If that fails, it must still end an expired session.
	raw := rawClient(t, paused)
	var abandoned string
	waitFor(t, "a session is created", func() bool {
		abandoned, _, err = raw.Session().CreateNoChecks(&api.SessionEntry{TTL: "500ms"}, nil)
		return err == nil
	})
	third.Signal(syscall.SIGSTOP)
	go func() { _ = c.Raft.Transfer(ctx, third.Config.Name) }()
	time.Sleep(1500 * time.Millisecond)
	third.Kill()
	killed := time.Now()
	waitFor(t, "the abandoned session ends", func() bool {
		entry, _, err := raw.Session().Info(abandoned, nil)
		return err == nil && entry == nil
	})
	if took := time.Since(killed); took > retryAfter*3/4 {
		t.Errorf("the abandoned session ended %s after the transfer", took)
	}

	<-retried
	must(t, registry.Retry(ctx, func() error { return lease.Renew(ctx) }))
}
