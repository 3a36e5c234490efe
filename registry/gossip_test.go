package registry_test

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// The gossip key is rotated on three running servers. The new key survives a restart, and the old
// one no longer works.
func TestGossipKeyIsReplaced(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*deadline)
	defer cancel()
	tokens, former := secrets(), certs.GossipKey()
	conf := func(name, address, key string) registry.AgentConfig {
		return registry.AgentConfig{Name: name, Address: address, DataDir: t.TempDir(), Tokens: tokens, GossipKey: key, Join: []string{"127.10.1.71"}}
	}
	one := conf("a", "127.10.1.71", former)
	one.Bootstrap, one.Join = true, nil
	a := registrytest.StartWith(t, one)
	b := registrytest.StartWith(t, conf("b", "127.10.1.72", former))
	third := registrytest.StartWith(t, conf("c", "127.10.1.73", former))
	c := a.Client()
	must(t, c.Raft.WaitVoter(ctx, "b"))
	must(t, c.Raft.WaitVoter(ctx, "c"))
	alive := func(names ...string) func() bool {
		return func() bool {
			got, err := c.Gossip.Alive(ctx)
			slices.Sort(got)
			return err == nil && slices.Equal(got, names)
		}
	}
	waitFor(t, "all three are alive", alive("a", "b", "c"))

	// Interrupt one rotation halfway, then complete one with another key.
	half, key := certs.GossipKey(), certs.GossipKey()
	must(t, c.Gossip.AddKey(ctx, half, 3))
	must(t, c.Gossip.AddKey(ctx, key, 3))
	must(t, c.Gossip.AddKey(ctx, key, 3))
	must(t, c.Gossip.UseKey(ctx, key))
	for range 2 {
		must(t, c.Gossip.KeepKey(ctx, key, 3))
	}
	rings, err := rawClient(t, a).Operator().KeyringList(nil)
	must(t, err)
	if len(rings) != 1 || len(rings[0].Keys) != 1 || rings[0].Keys[key] != 3 || rings[0].PrimaryKeys[key] != 3 {
		t.Errorf("got the keyrings %+v, want only the new key on three members", rings)
	}

	// b's configuration still has the old key, but its keyring has the new one.
	b.Restart()
	waitFor(t, "b is back", alive("a", "b", "c"))
	d := registrytest.StartWith(t, conf("d", "127.10.1.74", key))
	waitFor(t, "an agent with the new key joins", alive("a", "b", "c", "d"))
	e := conf("e", "127.10.1.75", former)
	e.Bootstrap, e.Join = true, nil // a cluster of its own, for want of a better way to see it start
	stranger := registrytest.StartWith(t, e)
	if err := stranger.Client().Gossip.Join(ctx, a.Config.Address); err == nil {
		t.Error("an agent with the old key could join")
	}
	if !alive("a", "b", "c", "d")() {
		t.Error("a stranger is among the members")
	}

	// An agent that is down would miss the next key.
	third.Kill()
	waitFor(t, "c counts as failed", alive("a", "b", "d"))
	d.Kill()
	if err := c.Gossip.UseKey(ctx, certs.GossipKey()); err == nil {
		t.Error("UseGossipKey accepted a key that no member has")
	}
}

// Consul changes only the keys of the agents that are alive, and reports success. An agent that
// fails during a rotation must be able to return.
func TestGossipKeyStaysForAFailedAgent(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*deadline)
	defer cancel()
	tokens, former, key := secrets(), certs.GossipKey(), certs.GossipKey()
	a := registrytest.StartWith(t, registry.AgentConfig{Name: "a", Address: "127.10.1.76", DataDir: t.TempDir(),
		Tokens: tokens, GossipKey: former, Bootstrap: true})
	b := registrytest.StartWith(t, registry.AgentConfig{Name: "b", Address: "127.10.1.77", DataDir: t.TempDir(),
		Tokens: tokens, GossipKey: former, Kind: cluster.Runner, Join: []string{a.Config.Address}})
	c := a.Client()
	alive := func(want int) func() bool {
		return func() bool {
			got, err := c.Gossip.Alive(ctx)
			return err == nil && len(got) == want
		}
	}
	waitFor(t, "both are alive", alive(2))
	must(t, c.Gossip.AddKey(ctx, key, 2))

	b.Kill()
	waitFor(t, "b counts as failed", alive(1))
	if err := c.Gossip.AddKey(ctx, certs.GossipKey(), 2); err == nil {
		t.Error("AddKey succeeded without b")
	}
	must(t, c.Gossip.UseKey(ctx, key))
	if err := c.Gossip.KeepKey(ctx, key, 2); err == nil {
		t.Fatal("KeepKey has removed the key that b uses")
	}

	b.Restart()
	waitFor(t, "b is back", alive(2))
	// Gossip may still deliver the switch to b. KeepKey may succeed only then.
	if c.Gossip.KeepKey(ctx, key, 2) == nil {
		rings, err := rawClient(t, a).Operator().KeyringList(nil)
		must(t, err)
		if rings[0].PrimaryKeys[key] != 2 {
			t.Fatalf("KeepKey succeeded before b has switched: %+v", rings[0])
		}
	}
	must(t, c.Gossip.UseKey(ctx, key))
	must(t, c.Gossip.KeepKey(ctx, key, 2))
}

// Whoever has the gossip key can install more keys on every agent. An agent lists only as many as
// fit into 1 KiB, so a rotation must not take that list for the whole keyring.
func TestRotationRemovesPlantedKeys(t *testing.T) {
	t.Parallel()
	a := registrytest.StartWith(t, registry.AgentConfig{Name: "a", Address: "127.10.1.78", DataDir: t.TempDir(),
		GossipKey: certs.GossipKey(), Bootstrap: true})
	c, attacker := a.Client(), rawClient(t, a).Operator()
	list := func() *api.KeyringResponse {
		rings, err := attacker.KeyringList(nil)
		must(t, err)
		return rings[0]
	}
	plant := func(size int) string {
		key := base64.StdEncoding.EncodeToString([]byte(strings.Repeat(rand.Text(), 2)[:size]))
		must(t, attacker.KeyringInstall(key, nil))
		return key
	}
	rotate := func(t *testing.T) {
		key := certs.GossipKey()
		must(t, c.Gossip.AddKey(t.Context(), key, 1))
		must(t, c.Gossip.UseKey(t.Context(), key))
		must(t, c.Gossip.KeepKey(t.Context(), key, 1))
		if keys := list().Keys; len(keys) != 1 {
			t.Errorf("the agent still accepts %d other keys", len(keys)-1)
		}
	}

	// The list also names the primary key. So it grows when a long key replaces a short one.
	t.Run("the list just has room for the new key", func(t *testing.T) {
		must(t, attacker.KeyringUse(plant(16), nil))
		room := plant(32)
		for _, size := range []int{32, 24, 16} {
			last := plant(size)
			for len(list().Messages) == 0 {
				last = plant(size)
			}
			must(t, attacker.KeyringRemove(last, nil))
		}
		must(t, attacker.KeyringRemove(room, nil))
		rotate(t)
	})
	t.Run("the list has no room for the new key", func(t *testing.T) {
		for range 50 {
			plant(32)
		}
		rotate(t)
	})
}

// A manager that was taken over can write the key. After its removal the rotation must work.
func TestRemovedManagerCannotBlockARotation(t *testing.T) {
	t.Parallel()
	s := registrytest.Start(t, "127.10.9.79")
	gossip, managers := s.Client().Gossip, []string{"a", "b"}
	for _, planted := range []string{"removed", `"removed"`, "{"} {
		_, err := rawClient(t, s).KV().Put(&api.KVPair{Key: "understudy-gossip-rotation", Value: []byte(planted)}, nil)
		must(t, err)
		must(t, gossip.BeginRotation(t.Context(), "a", managers))
		must(t, gossip.EndRotation(t.Context(), "b"))
		if gossip.BeginRotation(t.Context(), "b", managers) == nil {
			t.Errorf("after %s: b may begin during a's rotation", planted)
		}
		must(t, gossip.EndRotation(t.Context(), "a"))
		must(t, gossip.BeginRotation(t.Context(), "b", managers))
	}
}
