package registry_test

import (
	"context"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// A restarted agent forgets the members that are down, so Consul has no name for their servers.
func TestServerThatGossipForgotIsRemoved(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	first := registrytest.Start(t, "127.10.1.221")
	c := first.Client()
	must(t, c.Raft.EnsureAutopilot(ctx))
	must(t, c.Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))
	second := registrytest.Join(t, "127.10.1.222", first.Config.Address)
	dead := registrytest.Join(t, "127.10.1.223", first.Config.Address)
	for _, s := range []*registrytest.Server{first, second, dead} {
		must(t, c.Store.AddNode(ctx, cluster.Node{Name: s.Config.Name, Address: s.Config.Address, Kind: cluster.Manager}))
		must(t, c.Raft.WaitVoter(ctx, s.Config.Name))
	}
	dead.Kill()
	second.Kill()
	first.StartAlone()
	second.Restart()

	remove := func(name string, wantLeft int) {
		t.Helper()
		must(t, registry.Retry(ctx, func() error { return c.Raft.RemovePeer(ctx, name) }))
		servers, err := c.Raft.Servers(ctx)
		must(t, err)
		if len(servers) != wantLeft {
			t.Fatalf("after the removal of %s, got the servers %+v, want %d", name, servers, wantLeft)
		}
	}
	remove("another", 3) // a member keeps its server
	must(t, c.Store.RemoveNode(ctx, dead.Config.Name, first.Config.Name))
	must(t, c.Store.AddNode(ctx, cluster.Node{Name: dead.Config.Name, Address: "127.10.1.224", Kind: cluster.Manager}))
	remove("another", 2) // its name is in use again
}

// "nodes remove" was interrupted after its tombstone. consul-watcher's token finishes the removal.
func TestDeadServerOfARemovedNodeIsRemoved(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	first := registrytest.Start(t, "127.10.1.231")
	c := first.Client()
	must(t, c.Raft.EnsureAutopilot(ctx))
	must(t, c.Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))
	running := registrytest.Join(t, "127.10.1.232", first.Config.Address)
	dead := registrytest.Join(t, "127.10.1.233", first.Config.Address)
	for _, s := range []*registrytest.Server{running, dead} {
		must(t, c.Raft.WaitVoter(ctx, s.Config.Name))
	}
	secrets := registry.Secrets{}
	for _, h := range registry.Holders() {
		secrets[h] = registry.NewSecret()
	}
	must(t, c.ACL.Grant(ctx, cluster.Node{Name: first.Config.Name, Kind: cluster.Manager}, secrets))
	watcher, err := c.As(secrets[registry.HolderConsulWatcher])
	must(t, err)
	defer watcher.Close()

	dead.Kill()
	must(t, wait.Until(ctx, 200*time.Millisecond, func() (bool, error) {
		names, err := c.Gossip.Running(ctx)
		return !slices.Contains(names, dead.Config.Name), err
	}))
	for _, step := range []struct{ nodes, want []string }{
		{nodes: []string{running.Config.Name}},
		{[]string{running.Config.Name, dead.Config.Name}, []string{dead.Config.Name}},
	} {
		if got, err := watcher.Raft.RemoveDeadServers(ctx, step.nodes); err != nil || !slices.Equal(got, step.want) {
			t.Fatalf("with the tombstones of %q: removed %q, want %q: %v", step.nodes, got, step.want, err)
		}
	}
	if servers, err := c.Raft.Servers(ctx); err != nil || len(servers) != 2 {
		t.Errorf("got the servers %+v, want two: %v", servers, err)
	}

	// Consul picks either name for the next server at that address. After a revert it is no member.
	next := dead.Config
	next.Name, next.DataDir = "successor", t.TempDir()
	registrytest.StartWith(t, next)
	for range 100 {
		if got, err := watcher.Raft.RemoveDeadServers(ctx, []string{dead.Config.Name}); err != nil || len(got) > 0 {
			t.Fatalf("removed the running successor as %q: %v", got, err)
		}
	}
}

// Gossip keeps the name of a removed node, and Consul may list the next server at that address
// under it.
func TestServerAtReusedAddressIsKept(t *testing.T) {
	t.Parallel()
	const address = "127.10.1.225"
	ctx := t.Context()
	s := registrytest.Start(t, address)
	c := s.Client()
	must(t, c.Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))
	must(t, c.Store.AddNode(ctx, cluster.Node{Name: "successor", Address: address, Kind: cluster.Manager}))
	if leader, _, err := c.Raft.Leader(ctx); leader != "successor" {
		t.Errorf("the leader is %q, %v; want successor", leader, err)
	}
	must(t, c.Raft.Transfer(ctx, "successor"))
	must(t, c.Raft.RemovePeer(ctx, s.Config.Name)) // Raft would refuse to remove its only voter
}

// A witness can change each of these settings, and so keep a server from getting its vote back.
func testAutopilot(t *testing.T, f *fixture) {
	ensure := func() api.AutopilotConfiguration {
		must(t, f.Raft.EnsureAutopilot(t.Context()))
		conf, err := f.raw.Operator().AutopilotGetConfiguration(nil)
		must(t, err)
		conf.ModifyIndex = 0
		return *conf
	}
	good := ensure()
	if good.CleanupDeadServers {
		t.Error("dead servers would be removed")
	}
	for _, forge := range []func(*api.AutopilotConfiguration){
		func(c *api.AutopilotConfiguration) { c.CleanupDeadServers = true },
		func(c *api.AutopilotConfiguration) { c.LastContactThreshold = api.NewReadableDuration(1) },
		func(c *api.AutopilotConfiguration) { c.MaxTrailingLogs = 0 },
	} {
		forged := good
		forge(&forged)
		must(t, f.raw.Operator().AutopilotSetConfiguration(&forged, nil))
		if got := ensure(); !reflect.DeepEqual(got, good) {
			t.Errorf("got %+v, want %+v", got, good)
		}
	}
	node, ok, err := f.Raft.Leader(t.Context())
	if node != registrytest.NodeName("127.10.1.1") || !ok || err != nil {
		t.Errorf("raft leader: %q %v %v", node, ok, err)
	}
}
