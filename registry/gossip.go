package registry

import (
	"context"
	"fmt"
	"net/url"
	"slices"

	"github.com/hashicorp/consul/api"
)

// Gossip manages the members and the encryption keys of Consul's gossip.
type Gossip struct{ *conn }

// The states of members, as in https://pkg.go.dev/github.com/hashicorp/serf/serf#MemberStatus.
const (
	serfAlive   = 1
	serfLeaving = 2
)

// Alive returns the nodes that the local agent's gossip considers alive, including itself.
func (c *Gossip) Alive(ctx context.Context) ([]string, error) {
	return c.membersWithStatus(ctx, serfAlive)
}

// Running is like Alive, and adds the nodes that are leaving. An agent that was forced to leave
// keeps that state while it runs, unless a third agent tells it. Then it becomes alive again.
func (c *Gossip) Running(ctx context.Context) ([]string, error) {
	return c.membersWithStatus(ctx, serfAlive, serfLeaving)
}

func (c *Gossip) membersWithStatus(ctx context.Context, states ...int) ([]string, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	members, err := c.members(ctx)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, m := range members {
		if slices.Contains(states, m.Status) {
			names = append(names, m.Name)
		}
	}
	return names, nil
}

// members returns the members that the local agent knows and that the token may read.
func (c *conn) members(ctx context.Context) (members []api.AgentMember, err error) {
	if _, err := c.api.Raw().Query("/v1/agent/members", &members, reading(ctx)); err != nil {
		return nil, failed("read the members of Consul's gossip", err)
	}
	return members, nil
}

func isRunning(a api.AgentMember) bool { return a.Status == serfAlive || a.Status == serfLeaving }

// isCutOffFromGossip reports whether gossip has lost the agent at an IP address, although the local
// agent reaches another one. It returns false if it cannot tell.
func (c *conn) isCutOffFromGossip(ctx context.Context, address string) bool {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	agents, _ := c.members(ctx) // empty after an error
	hasAddress := func(a api.AgentMember) bool { return a.Addr == address }
	known := slices.ContainsFunc(agents, hasAddress)
	running := slices.DeleteFunc(agents, func(a api.AgentMember) bool { return !isRunning(a) })
	return known && len(running) > 1 && !slices.ContainsFunc(running, hasAddress)
}

// keyRotation names the manager that replaces the gossip key. Any other value means that none does.
// It is not JSON, so a removed manager cannot leave a value that fails to decode.
const keyRotation = "understudy-gossip-rotation"

// BeginRotation records that node replaces the gossip key. It fails if another one of managers has
// begun that, and has not called EndRotation. It is idempotent.
func (c *Gossip) BeginRotation(ctx context.Context, node string, managers []string) error {
	return c.modify(ctx, keyRotation, func(by *api.KVPair) ([]byte, error) {
		if by != nil && string(by.Value) != node && slices.Contains(managers, string(by.Value)) {
			return nil, fmt.Errorf("%s has begun a rotation; wait until it ends. "+
				"If it was interrupted, run 'understudy certs rotate --gossip' on %[1]s, or remove that node if it is lost", by.Value)
		}
		return []byte(node), nil
	})
}

// EndRotation undoes node's BeginRotation. It is idempotent.
func (c *Gossip) EndRotation(ctx context.Context, node string) error {
	return c.modify(ctx, keyRotation, func(by *api.KVPair) ([]byte, error) {
		if by != nil && string(by.Value) != node {
			return by.Value, nil
		}
		return nil, nil
	})
}

// AddKey installs another gossip key on every agent. It fails unless that many agents have the key
// afterwards, because Consul skips those that gossip considers failed. A partly installed key must
// not be used, but does no harm.
func (c *Gossip) AddKey(ctx context.Context, key string, agents int) error {
	install, cancel := c.withTimeout(ctx)
	defer cancel()
	if err := c.api.Operator().KeyringInstall(key, writing(install)); err != nil {
		return failed("install the new gossip key on every Consul agent", err)
	}
	ring, err := c.wholeKeyring(ctx, key, agents)
	if err == nil && ring.Keys[key] < agents {
		return fmt.Errorf("only %d of %d Consul agents have the new gossip key", ring.Keys[key], agents)
	}
	return err
}

// wholeKeyring is like keyring, but lists every key if that many agents answer. An agent lists only
// about 20, and says so in a message. Whoever has the gossip key can install more, and hide one
// that way. So wholeKeyring removes unused keys other than keep until the rest fits.
func (c *Gossip) wholeKeyring(ctx context.Context, keep string, agents int) (api.KeyringResponse, error) {
	for {
		ring, err := c.keyring(ctx)
		if err != nil || len(ring.Messages) == 0 || ring.NumNodes < agents { // a missing agent may use any key
			return ring, err
		}
		removed, err := c.removeUnused(ctx, ring, keep)
		if err != nil {
			return ring, err
		}
		if removed == 0 {
			return ring, fmt.Errorf("list the gossip keys: some agents list only a part: %v", ring.Messages)
		}
	}
}

// removeUnused removes the keys of ring with which no agent encrypts, except keep.
func (c *Gossip) removeUnused(ctx context.Context, ring api.KeyringResponse, keep string) (removed int, err error) {
	for key := range ring.Keys {
		if key == keep || ring.PrimaryKeys[key] > 0 {
			continue
		}
		if err := c.removeKey(ctx, key); err != nil {
			return removed, err
		}
		removed++
	}
	return removed, nil
}

func (c *Gossip) removeKey(ctx context.Context, key string) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	if err := c.api.Operator().KeyringRemove(key, writing(ctx)); err != nil {
		return failed("remove an old gossip key from every Consul agent", err)
	}
	return nil
}

// keyring counts the keys of the agents that are alive. Without a WAN, Consul has one keyring.
func (c *Gossip) keyring(ctx context.Context) (api.KeyringResponse, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	rings, err := c.api.Operator().KeyringList(reading(ctx))
	if err != nil {
		return api.KeyringResponse{}, failed("list the gossip keys", err)
	}
	if len(rings) != 1 {
		return api.KeyringResponse{}, fmt.Errorf("list the gossip keys: Consul has %d keyrings, not one", len(rings))
	}
	return *rings[0], nil
}

// UseKey makes every agent that is alive encrypt with key, which must be installed on all agents.
func (c *Gossip) UseKey(ctx context.Context, key string) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	if err := c.api.Operator().KeyringUse(key, writing(ctx)); err != nil {
		return failed("switch every Consul agent to the new gossip key", err)
	}
	return nil
}

// KeepKey removes all gossip keys except key from every agent. It fails unless that many agents
// encrypt with key. One that has missed the switch could never return to gossip.
func (c *Gossip) KeepKey(ctx context.Context, key string, agents int) error {
	ring, err := c.wholeKeyring(ctx, key, agents)
	if err != nil {
		return err
	}
	if ring.PrimaryKeys[key] < agents {
		return fmt.Errorf("only %d of %d Consul agents use the new gossip key", ring.PrimaryKeys[key], agents)
	}
	for old := range ring.Keys {
		if old == key {
			continue
		}
		if err := c.removeKey(ctx, old); err != nil {
			return err
		}
	}
	return nil
}

// Join makes the local agent exchange its gossip state with the agent at an IP address. Two
// agents that consider each other failed recover at once. By itself, gossip retries a failed member
// only every 30 s, and never one that it has forgotten.
func (c *Gossip) Join(ctx context.Context, address string) error {
	return c.command(ctx, "join the Consul agent at "+address, "/v1/agent/join/"+url.PathEscape(address))
}
