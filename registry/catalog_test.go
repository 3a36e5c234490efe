package registry_test

import (
	"math"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

var storageCheck = []cluster.Check{cluster.CheckStorage}

// catalogServer is the manager m, with the clients of its daemons and of its operator.
type catalogServer struct {
	*aclServer
	m                          cluster.Node
	checker, handler, operator *registry.Client
}

func newCatalogServer(t *testing.T, address string) *catalogServer {
	t.Helper()
	g := &catalogServer{aclServer: newACLServer(t, address), m: manager("m")}
	g.m.Address = g.Config.Address
	must(t, g.root.Store.AddNode(t.Context(), g.m))
	g.checker, _ = g.as(t, "m", registry.HolderCheckRunner)
	g.handler, _ = g.as(t, "m", registry.HolderHandlerRunner)
	g.operator, _ = g.as(t, "m", registry.HolderOperator)
	return g
}

// worksAsActive reports whether m can bind the lock to a check, and DNS names m.
func (g *catalogServer) worksAsActive(t *testing.T) bool {
	t.Helper()
	ctx := t.Context()
	must(t, g.checker.Checks.Register(ctx, "m", map[cluster.Check]time.Duration{cluster.CheckStorage: time.Hour}))
	lease, err := g.handler.Lock.Acquire(ctx, cluster.Leader{Node: "m"}, time.Minute, storageCheck)
	if err == nil {
		must(t, lease.Release(ctx))
	}
	return err == nil && g.handler.Agent.Announce(ctx, g.m, cluster.RoleActive, "", time.Hour) == nil &&
		slices.Equal(lookupRole(t, g.Server, cluster.RoleActive), []string{g.m.Address})
}

// plant registers a service of the runner r on m, under each ID in turn. Consul checks the right to
// replace a service by its exact ID, but stores it in any case.
func (g *catalogServer) plant(t *testing.T, name, check string, ids ...string) {
	t.Helper()
	holder := map[string]registry.Holder{"runners": registry.HolderHandlerRunner, "understudy-r": registry.HolderCheckRunner}[name]
	_, runner := g.as(t, "r", holder)
	for _, id := range ids {
		_, err := runner.Catalog().Register(&api.CatalogRegistration{Node: "m", SkipNodeUpdate: true,
			Service: &api.AgentService{ID: id, Service: name, Address: "127.10.1.242", Tags: []string{"runner"}},
			Check:   &api.AgentCheck{CheckID: check, ServiceID: id, Status: api.HealthCritical}}, nil)
		must(t, err)
	}
}

// registerByRPC lets r register values on m that JSON cannot carry.
func (g *catalogServer) registerByRPC(t *testing.T, request object) {
	t.Helper()
	conn, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", net.JoinHostPort(g.m.Address, "8300"))
	must(t, err)
	defer conn.Close()
	request["Datacenter"], request["Token"] = registry.Datacenter, g.secrets["r"][registry.HolderHandlerRunner]
	request["Node"], request["SkipNodeUpdate"] = "m", true
	_, err = conn.Write(pack(pack([]byte{consulRPC}, object{"ServiceMethod": "Catalog.Register"}), request))
	must(t, err)
	_, err = conn.Read(make([]byte, 1))
	must(t, err)
}

// removeFrom removes the foreign services, and expects that exactly these nodes had any.
func (g *catalogServer) removeFrom(t *testing.T, want ...string) {
	t.Helper()
	got, err := g.operator.Store.RemoveForeignServices(t.Context())
	must(t, err)
	if !slices.Equal(got, want) {
		t.Errorf("services were removed from %q, want %q", got, want)
	}
}

// The runner r registers its own services on the manager m. The agent of m may not read or replace
// them, so they would outlast the runner's tokens.
func TestPlantedServicesAreRemoved(t *testing.T) {
	ctx, g := t.Context(), newCatalogServer(t, "127.10.1.241")
	works := func() bool { return g.worksAsActive(t) }
	waitFor(t, "m has its checks and its name in DNS", works)

	t.Run("in place of the manager's checks", func(t *testing.T) {
		g.plant(t, "understudy-r", cluster.CheckStorage.ID(), "UNDERSTUDY", "understudy")
		if g.worksAsActive(t) {
			t.Fatal("the attack has no effect")
		}
		g.removeFrom(t, "m")
		waitFor(t, "m has its checks and its name in DNS again", works)
	})
	t.Run("a check on the manager's role", func(t *testing.T) {
		g.plant(t, "runners", "planted", "UNDERSTUDY-ROLE")
		if g.worksAsActive(t) { // this replaces the runner's service, but not its check
			t.Fatal("the attack has no effect")
		}
		g.removeFrom(t, "m")
		waitFor(t, "m has its checks and its name in DNS again", works)
	})
	t.Run("false addresses in DNS", func(t *testing.T) {
		lease, err := g.handler.Lock.Acquire(ctx, cluster.Leader{Node: "m"}, time.Minute, storageCheck)
		must(t, err)
		g.plant(t, "runners", "planted", "x")
		for _, h := range []registry.Holder{registry.HolderOperator, registry.HolderHandlerRunner} { // a witness has both
			ghost := &api.CatalogRegistration{Node: "ghost", Address: "127.10.1.242"}
			if h == registry.HolderHandlerRunner {
				ghost.Service = &api.AgentService{ID: "understudy-role", Service: "understudy", Tags: []string{"active"}}
			}
			_, witness := g.as(t, "o", h)
			_, err = witness.Catalog().Register(ghost, nil)
			must(t, err)
		}
		g.removeFrom(t, "ghost", "m")
		expectOnlyRole(t, g.Server, cluster.RoleActive)
		if got := lookupRole(t, g.Server, cluster.RoleActive); len(got) != 1 {
			t.Errorf("DNS sends clients to %v", got)
		}
		g.removeFrom(t)
		must(t, lease.Renew(ctx))
		must(t, lease.Release(ctx))
	})
	t.Run("a service that comes back costs no lease", func(t *testing.T) {
		lease, err := g.handler.Lock.Acquire(ctx, cluster.Leader{Node: "m"}, time.Minute, storageCheck)
		must(t, err)
		g.plant(t, "runners", "planted", "x")
		_, runner := g.as(t, "r", registry.HolderHandlerRunner)
		done := make(chan error, 1)
		go func() { _, err := g.operator.Store.RemoveForeignServices(ctx); done <- err }()
		for len(done) == 0 {
			_, _ = runner.Catalog().Register(&api.CatalogRegistration{Node: "m", SkipNodeUpdate: true,
				Service: &api.AgentService{ID: "x", Service: "runners"}}, nil) // it fails if the node is gone
		}
		must(t, <-done)
		must(t, lease.Renew(ctx))
		_, err = g.operator.Store.RemoveForeignServices(ctx)
		must(t, err)
	})
	t.Run("a check whose ID is not UTF-8", func(t *testing.T) {
		g.registerByRPC(t, object{"Service": object{"ID": "UNDERSTUDY-ROLE", "Service": "runners"},
			"Check": object{"CheckID": "A\xff\xfe", "ServiceID": "UNDERSTUDY-ROLE"}})
		must(t, g.handler.Agent.Announce(ctx, g.m, cluster.RoleActive, "", time.Hour)) // the check outlasts its service
		g.removeFrom(t, "m")
		g.removeFrom(t)
	})
	for name, service := range map[string]object{
		"an ID that is not UTF-8":  {"ID": "\xff", "Service": "runners"},
		"a number that JSON lacks": {"ID": "x", "Service": "runners", "Proxy": object{"Config": object{"x": math.NaN()}}},
	} {
		t.Run(name, func(t *testing.T) {
			_, agent := g.as(t, "m", registry.HolderAgent) // the other case may have deleted the node
			_, err := agent.Catalog().Register(&api.CatalogRegistration{Node: "m", Address: g.m.Address, SkipNodeUpdate: true}, nil)
			must(t, err)
			g.registerByRPC(t, object{"Service": service})
			g.removeFrom(t, "m")
			g.removeFrom(t)
		})
	}
}
