package registry_test

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// An attacker on the runner r tries each attack with every token of that node.
func TestRunnerIsTakenOver(t *testing.T) {
	g := newACLServer(t, "127.10.1.68")
	runner := cluster.Node{Name: "r", Address: "127.10.1.69", Kind: cluster.Runner}
	withEveryToken := func(attack func(*api.Client)) {
		for _, h := range registry.Holders() {
			_, raw := g.as(t, "r", h)
			attack(raw)
		}
	}
	write := func(key, value string) {
		withEveryToken(func(raw *api.Client) { _, _ = raw.KV().Put(&api.KVPair{Key: key, Value: []byte(value)}, nil) })
	}

	for name, record := range map[string]string{
		"it becomes a manager":   `{"name": "r", "address": "127.10.1.69", "kind": "manager"}`,
		"it takes another name":  `{"name": "m", "address": "127.10.1.69", "kind": "runner"}`,
		"it writes invalid JSON": `{`,
		"it writes a huge value": `{"version": "` + strings.Repeat("x", 500_000) + `"}`,
	} {
		t.Run(name, func(t *testing.T) {
			_, err := rawClient(t, g.Server).KV().Delete("understudy/nodes/r", nil)
			must(t, err)
			must(t, g.root.Store.AddNode(t.Context(), runner))
			before, err := g.root.Store.View(t.Context())
			must(t, err)
			write("understudy/nodes/r", record)
			after, err := g.root.Store.View(t.Context())
			must(t, err)
			if !reflect.DeepEqual(after.Nodes, before.Nodes) {
				t.Errorf("the members are now %.200s", fmt.Sprint(after.Nodes))
			}
		})
	}

	// 'options rollback' applies the old values of the last change that the history lists.
	t.Run("it rewrites the history", func(t *testing.T) {
		genuine, err := g.root.Events.Append(t.Context(), cluster.Event{Node: "m", Kind: cluster.EventPause})
		must(t, err)
		withEveryToken(func(raw *api.Client) { _, _ = raw.KV().DeleteTree("understudy-events/", nil) })
		write("understudy-events/f", `{"id": "f", "node": "m", "kind": "options", "data": [{"name": "sync_mode", "old": "async"}]}`)
		events, err := g.root.Events.List(t.Context(), time.Time{})
		must(t, err)
		if len(events) != 1 || events[0].ID != genuine.ID {
			t.Errorf("the history is now %+v", events)
		}
	})

	t.Run("it poses as the active node in DNS", func(t *testing.T) {
		_, agent := g.as(t, "r", registry.HolderAgent)
		_, err := agent.Catalog().Register(&api.CatalogRegistration{Node: "r", Address: runner.Address}, nil)
		must(t, err)
		withEveryToken(func(raw *api.Client) {
			for _, node := range []string{"r", "m"} {
				_, _ = raw.Catalog().Register(&api.CatalogRegistration{
					Node: node, Address: runner.Address, SkipNodeUpdate: true,
					Service: &api.AgentService{ID: "x", Service: "understudy", Address: runner.Address, Tags: []string{"active"}},
				}, nil)
			}
		})
		if got := lookupRole(t, g.Server, cluster.RoleActive); len(got) > 0 {
			t.Errorf("DNS sends clients to %v", got)
		}
	})
}

// A runner's agent asks the servers for a token, and then for its policy. The second request can
// fail alone, as when all hosts boot at once. Here a limit on requests makes it fail.
func TestRunnerAsksAgainForAPolicy(t *testing.T) {
	g := newACLServer(t, "127.10.1.248")
	r := registrytest.StartWith(t, registry.AgentConfig{Name: "r", Address: "127.10.1.249", DataDir: t.TempDir(),
		Tokens: g.secrets["r"], Kind: cluster.Runner, Join: []string{g.Config.Address}})
	r.AddLimits(`"rpc_rate": 2, "rpc_max_burst": 1`)
	r.StartAlone()
	raw, err := api.NewClient(&api.Config{Address: r.Address, Token: g.secrets["r"][registry.HolderHandlerRunner]})
	must(t, err)
	waitFor(t, "the agent accepts the token", func() bool {
		_, err := raw.Agent().Self()
		return err == nil
	})
}
