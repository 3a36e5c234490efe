package registry_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/certs/certstest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// member is one server of the TLS cluster, with its certificates.
type member struct {
	*registrytest.Server
	name string
	dir  certs.Dir
}

// newMember starts a server on address with a certificate that ca signed, and
// joins it to the first, if there is one.
func newMember(t *testing.T, ca certs.Dir, name, address string, first *member) *member {
	t.Helper()
	m := &member{name: name, dir: certstest.Issue(t, ca, name, address, cluster.Manager)}
	gossip, err := ca.GossipKey()
	must(t, err)
	conf := registry.AgentConfig{
		Name: name, Address: address, Kind: cluster.Manager, DataDir: t.TempDir(), GossipKey: gossip,
		CAFile: m.dir.CAFile(), CertFile: m.dir.CertFile(), KeyFile: m.dir.KeyFile(),
		Bootstrap: first == nil,
	}
	if first != nil {
		conf.Join = []string{first.Config.Address}
	}
	m.Server = registrytest.StartWith(t, conf)
	return m
}

func (m *member) client(t *testing.T) *registry.Client {
	t.Helper()
	tls, err := m.dir.ClientTLS(m.Config.Address)
	must(t, err)
	c, err := registry.Open(registry.Config{Address: m.Address, TLS: tls})
	must(t, err)
	t.Cleanup(c.Close)
	return c
}

// TestThreeServersWithTLS walks one cluster from its first server to the loss
// of a member.
func TestThreeServersWithTLS(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	ca := certs.Dir(t.TempDir())
	must(t, ca.NewCA("c1"))
	must(t, ca.NewGossipKey())

	n1 := newMember(t, ca, "n1", "127.10.1.11", nil)
	c1 := n1.client(t)
	waitFor(t, "the first server is Consul's leader", func() bool { _, err := c1.Store.View(ctx); return err == nil })
	must(t, c1.Raft.EnsureAutopilot(ctx))
	must(t, c1.Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))

	start := time.Now()
	n2 := newMember(t, ca, "n2", "127.10.1.12", n1)
	n3 := newMember(t, ca, "n3", "127.10.1.13", n1)
	must(t, c1.Raft.WaitVoter(ctx, "n2"))
	must(t, c1.Raft.WaitVoter(ctx, "n3"))
	t.Logf("from the start of two servers to three voters: %s", time.Since(start))
	servers, err := c1.Raft.Servers(ctx)
	must(t, err)
	if len(servers) != 3 {
		t.Fatalf("servers: %+v", servers)
	}
	c2, c3 := n2.client(t), n3.client(t)
	if v, err := c3.Store.View(ctx); err != nil || v.Info == nil {
		t.Fatalf("view from the third: %+v, %v", v, err)
	}

	t.Run("a stranger is refused", func(t *testing.T) { strangerIsRefused(t, n1) })
	t.Run("leadership moves", func(t *testing.T) { leadershipMoves(ctx, t, c1, c3) })
	t.Run("a failed check frees the lock for the others", func(t *testing.T) { checkFreesLock(ctx, t, c1, c3) })
	t.Run("the lock outlives a restart of the agent", func(t *testing.T) { lockOutlivesAgent(ctx, t, n1, c1, c2) })
	t.Run("the lock outlives the Raft leader", func(t *testing.T) { lockOutlivesRaftLeader(ctx, t, n2, c1, c3) })
	t.Run("a failed member is joined again", func(t *testing.T) { failedMemberRejoins(ctx, t, n3, c1) })
	t.Run("a member is removed", func(t *testing.T) { memberIsRemoved(ctx, t, n3, c1) })
	t.Run("without a majority", func(t *testing.T) { withoutMajority(ctx, t, n2, c1) })
}

func strangerIsRefused(t *testing.T, n *member) {
	foreign := certstest.FirstNode(t, "n1", "127.10.1.11")
	tls, err := foreign.ClientTLS("127.0.0.1")
	must(t, err)
	tls.VerifyConnection = nil // the agent must refuse, not we
	c, err := registry.Open(registry.Config{Address: n.Address, TLS: tls})
	must(t, err)
	defer c.Close()
	if _, err := c.Store.View(t.Context()); err == nil {
		t.Error("a certificate of another CA was accepted")
	}
}

func leadershipMoves(ctx context.Context, t *testing.T, c1, c3 *registry.Client) {
	must(t, c1.Raft.Transfer(ctx, "n2"))
	waitFor(t, "n2 is Consul's leader", func() bool { who, ok, _ := c3.Raft.Leader(ctx); return ok && who == "n2" })
	for _, c := range []*registry.Client{c1, c3} {
		since := time.Now()
		waitFor(t, "the leader n2 is heard again", func() bool {
			heard, known, err := c.Raft.LeaderHeard(ctx)
			return err == nil && known && heard.After(since)
		})
	}
	must(t, c1.Raft.Transfer(ctx, "n2"))
	want(t, c1.Raft.Transfer(ctx, "n9"), registry.ErrUnknownServer)

	must(t, c1.Raft.TransferFrom(ctx, "n9"))
	must(t, c1.Raft.TransferFrom(ctx, "n2"))
	waitFor(t, "n2 is no longer Consul's leader", func() bool { who, ok, _ := c3.Raft.Leader(ctx); return ok && who != "n2" })
}

// acquireBound registers a check with c's agent, waits until the servers have it, and takes the
// lock bound to it.
func acquireBound(ctx context.Context, t *testing.T, c *registry.Client, node string) *registry.Lease {
	t.Helper()
	must(t, c.Checks.Register(ctx, node, map[cluster.Check]time.Duration{cluster.CheckAnswer: time.Hour}))
	waitFor(t, "the check is known", func() bool {
		h, err := c.Checks.Health(ctx)
		return err == nil && h[node][string(cluster.CheckAnswer)].OK
	})
	asked := time.Now()
	lease, err := c.Lock.Acquire(ctx, cluster.Leader{Node: node, Epoch: 1}, long, []cluster.Check{cluster.CheckAnswer})
	must(t, err)
	t.Logf("taking the lock: %s", time.Since(asked))
	return lease
}

func checkFreesLock(ctx context.Context, t *testing.T, owner, other *registry.Client) {
	acquireBound(ctx, t, owner, "n1")
	w := watch(t, other)
	if v := next(t, "first view", w.views); !v.Leader.Held {
		t.Fatalf("unexpected leader key: %+v", v.Leader)
	}
	start := time.Now()
	must(t, owner.Checks.Post(ctx, cluster.CheckAnswer, false, "killed"))
	if v := next(t, "the free lock", w.views); v.Leader.Held {
		t.Errorf("unexpected leader key: %+v", v.Leader)
	}
	t.Logf("from the failed check to another node's watch: %s", time.Since(start))
	must(t, owner.Checks.Post(ctx, cluster.CheckAnswer, true, "back"))
}

func lockOutlivesAgent(ctx context.Context, t *testing.T, n1 *member, c1, other *registry.Client) {
	lease := acquireBound(ctx, t, c1, "n1")
	for what, end := range map[string]func(){"killed": n1.Kill, "stopped": n1.Stop} {
		end()
		n1.Restart()
		waitFor(t, "the lease is adopted after the agent was "+what, func() bool {
			_, err := c1.Lock.Adopt(ctx, "n1", 1)
			if errors.Is(err, cluster.ErrSessionGone) {
				t.Fatal(err)
			}
			return err == nil
		})
	}
	v, err := other.Store.View(ctx)
	must(t, err)
	if v.Leader.Session != lease.ID() {
		t.Errorf("unexpected leader key: %+v", v.Leader)
	}
	must(t, lease.Release(ctx))
}

func lockOutlivesRaftLeader(ctx context.Context, t *testing.T, n2 *member, c1, c3 *registry.Client) {
	must(t, c1.Raft.Transfer(ctx, "n2"))
	waitFor(t, "n2 is Consul's leader", func() bool { who, ok, _ := c1.Raft.Leader(ctx); return ok && who == "n2" })
	lease := acquireBound(ctx, t, c1, "n1")
	w := watch(t, c3)
	next(t, "first view", w.views)
	start := time.Now()
	n2.Kill()
	waitFor(t, "the lease is renewed", func() bool { return lease.Renew(ctx) == nil })
	t.Logf("from the death of the Raft leader to a renewal: %s", time.Since(start))
	must(t, lease.Update(ctx, cluster.Leader{Node: "n1", Epoch: 1, Ready: true}))
	for {
		if v := next(t, "a view after the election", w.views); v.Leader.Ready {
			break
		}
	}
	n2.Restart()
	must(t, c1.Raft.WaitVoter(ctx, "n2"))
	waitFor(t, "n2 answers", func() bool { _, err := n2.client(t).Store.View(ctx); return err == nil })
	must(t, lease.Release(ctx))
}

// failedMemberRejoins restarts a server so that it knows no other member. Another server then joins
// it by its address.
func failedMemberRejoins(ctx context.Context, t *testing.T, m *member, other *registry.Client) {
	lost := func() bool {
		names, err := other.Gossip.Running(ctx)
		must(t, err)
		return !slices.Contains(names, m.name)
	}
	if lost() {
		t.Fatal(m.name + " counts as failed although it runs")
	}
	m.Kill()
	waitFor(t, m.name+" counts as failed", lost)
	// Raft would refuse all writes until that transfer times out.
	if err := other.Raft.Transfer(ctx, m.name); err == nil || strings.Contains(err.Error(), "leadership transfer") {
		t.Errorf("got %v, want the transfer refused before Raft tries it", err)
	}
	if err := other.Gossip.Join(ctx, m.Config.Address); err == nil {
		t.Error("JoinMember succeeded for a member that is down")
	}
	conf := m.Config
	must(t, os.RemoveAll(filepath.Join(conf.DataDir, "serf")))
	conf.Join = []string{"127.10.1.99"}
	m.Server = registrytest.StartWith(t, conf)
	waitFor(t, m.name+" is a member again", func() bool { return other.Gossip.Join(ctx, conf.Address) == nil && !lost() })
}

func memberIsRemoved(ctx context.Context, t *testing.T, n3 *member, c1 *registry.Client) {
	n3.Kill()
	start := time.Now()
	// It may have been Consul's leader, so there may be none for a while.
	waitFor(t, "n3 is removed", func() bool { return c1.Raft.RemovePeer(ctx, "n3") == nil })
	t.Logf("removal of a server: %s", time.Since(start))
	must(t, c1.Raft.RemovePeer(ctx, "n3"))
	servers, err := c1.Raft.Servers(ctx)
	must(t, err)
	health, err := c1.Checks.Health(ctx)
	must(t, err)
	if len(servers) != 2 || len(health) != 2 {
		t.Errorf("got the servers %+v and the health of %d nodes, want two each", servers, len(health))
	}
}

// withoutMajority takes the second of two servers down.
func withoutMajority(ctx context.Context, t *testing.T, n2 *member, c1 *registry.Client) {
	w := watch(t, c1)
	next(t, "first view", w.views)
	n2.Kill()
	waitFor(t, "n1 has no leader", func() bool { _, ok, err := c1.Raft.Leader(ctx); return !ok && err == nil })
	gone := time.Now()
	heard, known, err := c1.Raft.LeaderHeard(ctx)
	must(t, err)
	const rounding = time.Second / 4 // of milliseconds, and of how long the answer took
	if known || heard.After(gone.Add(rounding)) {
		t.Errorf("a leader was heard %s after it was gone", heard.Sub(gone))
	}
	// Consul holds a request while it waits for a leader. On a busy machine that can exceed the
	// client's timeout.
	waitFor(t, "a read says that there is no leader", func() bool {
		_, err := c1.Store.View(ctx)
		if err == nil {
			t.Fatal("View succeeded without a leader")
		}
		return errors.Is(err, registry.ErrUnavailable)
	})
	must(t, c1.Checks.Post(ctx, cluster.CheckAnswer, true, "posted without a leader"))
	again, known, err := c1.Raft.LeaderHeard(ctx)
	must(t, err)
	if known || again.After(gone.Add(rounding)) {
		t.Errorf("a leader was heard %s after it was gone", again.Sub(gone))
	}
	waitFor(t, "the watch says that there is no leader", func() bool {
		return errors.Is(next(t, "the watch notices", w.failures), registry.ErrUnavailable)
	})
}

func TestServerStartsAfterAYearOffline(t *testing.T) {
	t.Parallel()
	server := registrytest.Start(t, "127.10.1.61")
	server.Stop()
	lastSeen := fmt.Appendf(nil, `{"last_seen_unix": %d}`, time.Now().AddDate(-1, 0, 0).Unix())
	must(t, os.WriteFile(filepath.Join(server.Config.DataDir, "server_metadata.json"), lastSeen, 0o600))
	server.Restart()
}

// An agent starts with all checks failing, but with the output that they had when they passed.
func TestFailingCheckHasNoGoodOutputAfterAPowerCut(t *testing.T) {
	t.Parallel()
	server := registrytest.Start(t, "127.10.1.160")
	checks, node := server.Client().Checks, server.Config.Name
	register := func(ttl time.Duration) {
		must(t, checks.Register(t.Context(), node, map[cluster.Check]time.Duration{cluster.CheckStorage: ttl}))
	}
	hasNoResult := func(why string) func() bool {
		return func() bool {
			health, _ := checks.Health(t.Context())
			return strings.HasPrefix(health[node][string(cluster.CheckStorage)].Output, cluster.NoResult+why)
		}
	}
	register(2 * time.Second)
	waitFor(t, "a new check has no result", hasNoResult(" since"))
	must(t, checks.Post(t.Context(), cluster.CheckStorage, true, "takes writes"))
	waitFor(t, "an expired check has no result", hasNoResult(" from check-runner"))
	register(time.Hour) // so that it cannot expire while the agent runs
	must(t, checks.Post(t.Context(), cluster.CheckStorage, true, "takes writes"))
	register(time.Hour) // stores the output with the definition
	waitFor(t, "the servers see it pass", func() bool {
		health, _ := checks.Health(t.Context())
		return health[node][string(cluster.CheckStorage)].OK
	})
	server.Kill()
	// The agent would restore a result that has not expired.
	must(t, os.RemoveAll(filepath.Join(server.Config.DataDir, "checks/state")))
	server.Restart()
	var state registry.CheckState
	waitFor(t, "the check fails", func() bool {
		register(time.Hour) // makes the agent sync at once
		health, _ := checks.Health(t.Context())
		var known bool
		state, known = health[node][string(cluster.CheckStorage)]
		return known && !state.OK
	})
	if !strings.Contains(state.Output, "no result since") {
		t.Errorf("the check fails with the output %q", state.Output)
	}
}
