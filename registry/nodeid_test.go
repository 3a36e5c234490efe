package registry_test

import (
	"context"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// listAs gives a node another ID in the catalog. That is what an agent finds if it has lost its
// data, and is back before gossip has seen it fail.
func listAs(t *testing.T, raw *api.Client, node, address, id string) {
	t.Helper()
	for _, id := range []string{"", id} {
		_, err := raw.Catalog().Register(&api.CatalogRegistration{ID: id, Node: node, Address: address}, nil)
		must(t, err)
	}
}

func TestAgentWithNewNodeID(t *testing.T) {
	const address = "127.10.1.71"
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	g := newACLServer(t, address)
	agent, _ := g.as(t, "m", registry.HolderAgent)
	checker, _ := g.as(t, "m", registry.HolderCheckRunner)
	handler, _ := g.as(t, "m", registry.HolderHandlerRunner)
	_, raw := g.as(t, "m", registry.HolderOperator)
	inSync := func() (bool, error) { return checker.Checks.InSync(ctx, "m") }
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		must(t, checks(ctx, checker, nil))
		health, err := g.root.Checks.Health(ctx)
		return health["m"][cluster.SerfHealth].OK && health["m"][string(cluster.CheckAnswer)].OK, err
	}))
	lease, err := handler.Lock.Acquire(ctx, cluster.Leader{Node: "m", Epoch: 1}, time.Hour, nil)
	must(t, err)

	listAs(t, raw, "m", address, registry.NewSecret())
	g.Restart()
	must(t, checker.Checks.Post(ctx, cluster.CheckAnswer, false, "down"))
	if ok, err := inSync(); ok || err != nil {
		t.Fatalf("the servers accept the agent's ID: %v, %v", ok, err)
	}
	for _, want := range []bool{true, false} {
		if updated, err := agent.Agent.UpdateNodeID(ctx, "m"); updated != want || err != nil {
			t.Fatalf("updated is %v, want %v: %v", updated, want, err)
		}
	}
	// check-runner does this when the servers are out of sync.
	must(t, checker.Checks.Register(ctx, "m", map[cluster.Check]time.Duration{cluster.CheckAnswer: time.Hour}))
	must(t, wait.Until(ctx, 20*time.Millisecond, inSync))
	must(t, lease.Renew(ctx))
}

// A copy of a node has its name and its tokens, but another address.
func TestCopyOfNodeKeepsOutOfTheCatalog(t *testing.T) {
	const address = "127.10.1.72"
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	g := newACLServer(t, address)
	start := func(at string) *registrytest.Server {
		tokens := g.secrets["r"]
		tokens[registry.HolderOperator] = g.Token
		return registrytest.StartWith(t, registry.AgentConfig{
			Name: "r", Kind: cluster.Runner, Address: at, Join: []string{address}, DataDir: t.TempDir(), Tokens: tokens,
		})
	}
	start("127.10.1.73")
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		health, err := g.root.Checks.Health(ctx)
		return health["r"][cluster.SerfHealth].OK, err
	}))
	agent, err := start("127.10.1.74").Client().As(g.secrets["r"][registry.HolderAgent])
	must(t, err)
	if updated, err := agent.Agent.UpdateNodeID(ctx, "r"); updated || err != nil {
		t.Errorf("the copy has replaced the node's ID: %v, %v", updated, err)
	}
}
