package registry_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// lookupRole looks up the nodes of a role in the server's DNS.
func lookupRole(t *testing.T, s *registrytest.Server, role cluster.Role) []string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	list, err := registrytest.Lookup(ctx, s.Config.DNSAddress(), role)
	must(t, err)
	return list
}

// expectOnlyRole fails unless the server's node has this role in DNS and no other.
func expectOnlyRole(t *testing.T, s *registrytest.Server, role cluster.Role) {
	t.Helper()
	for _, r := range []cluster.Role{cluster.RoleActive, cluster.RoleStandby, cluster.RoleRunner} {
		if got := lookupRole(t, s, r); slices.Contains(got, s.Config.Address) != (r == role) {
			t.Errorf("%s is %v, after %q was announced", registry.DNSName(r), got, role)
		}
	}
}

func manager(name string) cluster.Node {
	return cluster.Node{Name: name, Kind: cluster.Manager, Ports: cluster.Ports{Postgres: 5432}}
}

func testAnnounce(t *testing.T, f *fixture) {
	ctx, node := t.Context(), f.server.Config.Name
	const long = time.Minute
	expectOnlyRole(t, f.server, cluster.RoleNone)
	want(t, f.Agent.KeepAnnounced(ctx), registry.ErrNotRegistered)
	for _, role := range []cluster.Role{cluster.RoleStandby, cluster.RoleActive, cluster.RoleActive, cluster.RoleNone, cluster.RoleRunner, cluster.RoleActive} {
		n := manager(node)
		if role == cluster.RoleRunner {
			n.Kind = cluster.Runner
		}
		must(t, f.Agent.Announce(ctx, n, role, "", long))
		expectOnlyRole(t, f.server, role)
	}
	if port, err := registrytest.LookupPort(ctx, f.server.Config.DNSAddress(), cluster.RoleActive); err != nil || port != 5432 {
		t.Errorf("SRV returned port %d, %v; want 5432", port, err)
	}

	// A failing health check, such as the one for files, does not remove the node from DNS.
	must(t, f.Checks.Register(ctx, node, map[cluster.Check]time.Duration{cluster.CheckFiles: long}))
	must(t, f.Checks.Post(ctx, cluster.CheckFiles, false, "not in sync"))
	waitFor(t, "the check fails", func() bool { return !f.health(t)[string(cluster.CheckFiles)].OK })
	expectOnlyRole(t, f.server, cluster.RoleActive)

	// The next announcement repairs a check that fails only on the servers.
	f.failOnServers(t, &api.AgentCheck{CheckID: "service:understudy-role", Name: "Service 'understudy' check", ServiceID: "understudy-role"})
	waitFor(t, "DNS returns no active node", func() bool { return len(lookupRole(t, f.server, cluster.RoleActive)) == 0 })
	must(t, f.Agent.Announce(ctx, manager(node), cluster.RoleActive, "", long))
	expectOnlyRole(t, f.server, cluster.RoleActive)

	// A restarted agent remembers the announcement, but treats it as failed until it is refreshed.
	f.server.Restart()
	waitFor(t, "the agent has synced with the servers", func() bool {
		must(t, f.Agent.KeepAnnounced(ctx))
		return len(lookupRole(t, f.server, cluster.RoleActive)) == 1
	})

	// DNS omits a node that stops refreshing its announcement.
	must(t, f.Agent.Announce(ctx, manager(node), cluster.RoleActive, "02:00:00:00:00:01", 200*time.Millisecond))
	waitFor(t, "the announcement expires", func() bool { return len(lookupRole(t, f.server, cluster.RoleActive)) == 0 })
	if macs, err := f.Agent.MACs(ctx); err != nil || macs[node] != "02:00:00:00:00:01" {
		t.Errorf("the MAC addresses are %v, %v; want that of the silent node", macs, err)
	}
	must(t, f.Agent.KeepAnnounced(ctx))
	waitFor(t, "the node is back in DNS", func() bool { return len(lookupRole(t, f.server, cluster.RoleActive)) == 1 })
}

// A server that is cut off from the majority soon returns no nodes, because its data may be stale.
// Announcements made meanwhile are synced once there is a majority again.
func TestDNSWithoutMajority(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	first := registrytest.Start(t, "127.10.1.31")
	other := registrytest.Join(t, "127.10.1.32", "127.10.1.31")
	c, node := first.Client(), first.Config.Name
	must(t, c.Raft.WaitVoter(ctx, other.Config.Name))
	must(t, c.Agent.Announce(ctx, manager(node), cluster.RoleActive, "", time.Minute))
	expectOnlyRole(t, first, cluster.RoleActive)
	expectOnlyRole(t, other, cluster.RoleNone)
	other.Kill()
	waitFor(t, "the remaining server answers no DNS query", func() bool {
		try, cancel := context.WithTimeout(ctx, deadline)
		defer cancel()
		_, err := registrytest.Lookup(try, first.Config.DNSAddress(), cluster.RoleActive)
		return err != nil
	})
	want(t, c.Agent.Announce(ctx, manager(node), cluster.RoleStandby, "", time.Minute), registry.ErrUnavailable)
	other.Restart()
	waitFor(t, "there is a majority", func() bool { return c.Agent.Announce(ctx, manager(node), cluster.RoleStandby, "", time.Minute) == nil })
	// Announce has asked the leader. If that is now the other server, this one applies it later.
	waitFor(t, "the first server has the announcement", func() bool {
		nodes, _ := registrytest.Lookup(ctx, first.Config.DNSAddress(), cluster.RoleStandby)
		return len(nodes) > 0
	})
	expectOnlyRole(t, first, cluster.RoleStandby)
}
