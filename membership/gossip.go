package membership

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

// GossipRotation replaces Consul's gossip key without downtime.
type GossipRotation struct {
	Host     *node.Host       // a manager
	Registry *registry.Client // with the operator's token
	Peers    *api.Client
}

// ErrUnreachableMember means that an operation needs all members and one is unreachable.
var ErrUnreachableMember = errors.New("not every member is reachable")

// Rotate replaces the key on all members of view. Every agent accepts the old key until the last
// step, so an interruption locks out no member. Rotate is safe to repeat: each run creates a new
// key and removes all older ones.
func (r GossipRotation) Rotate(ctx context.Context, view cluster.View, show Progress) error {
	free, err := r.lock(ctx, view)
	if err != nil {
		return fmt.Errorf("replace the gossip key: %w", err)
	}
	defer free()
	key, agents := certs.GossipKey(), len(view.Nodes)
	err = runAll(ctx, []step{
		{"check that all members are reachable", func(ctx context.Context) error { return r.checkReachable(ctx, view) }},
		{"give every agent the new key", func(ctx context.Context) error { return r.Registry.Gossip.AddKey(ctx, key, agents) }},
		// Save the key before using it: an agent that has lost its data starts with the saved key.
		{"save the new key on every member", func(ctx context.Context) error { return r.keep(ctx, view, key) }},
		{"switch to the new key", func(ctx context.Context) error { return r.Registry.Gossip.UseKey(ctx, key) }},
		{"remove the old key", func(ctx context.Context) error { return r.Registry.Gossip.KeepKey(ctx, key, agents) }},
	}, show)
	if err == nil {
		err = r.onlyMembers(ctx, view) // an agent may have joined meanwhile
	}
	switch {
	case errors.Is(err, ErrUnreachableMember), errors.Is(err, errStranger):
		return fmt.Errorf("replace the gossip key: %w", err)
	case err != nil:
		return fmt.Errorf("replace the gossip key: %w; the old key stays valid until it is removed everywhere, so repeat the command", err)
	}
	return nil
}

// lock keeps other rotations out until free is called. Two at once would remove each other's keys,
// and leave agents without a common one. After a kill, only this host can take the lock again.
func (r GossipRotation) lock(ctx context.Context, view cluster.View) (free func(), err error) {
	freeHost, err := lockHost(r.Host)
	if err != nil {
		return nil, err
	}
	self, gossip := r.Host.Record.Node.Name, r.Registry.Gossip
	free = func() {
		ctx := context.WithoutCancel(ctx)
		_ = registry.Retry(ctx, func() error { return gossip.EndRotation(ctx, self) }) // a failure is like a kill
		freeHost()
	}
	if err := registry.Retry(ctx, func() error { return gossip.BeginRotation(ctx, self, view.Managers()) }); err != nil {
		free() // the write may have succeeded
		return nil, err
	}
	return free, nil
}

// checkReachable fails if a member would miss the new key, because that member could not return.
// An agent that is said to be leaving counts: whoever has the old key can forge that state.
func (r GossipRotation) checkReachable(ctx context.Context, view cluster.View) error {
	running, err := r.Registry.Gossip.Running(ctx)
	if err != nil {
		return err
	}
	var away []string
	for _, name := range slices.Sorted(maps.Keys(view.Nodes)) {
		if !slices.Contains(running, name) || r.Peers.Ping(ctx, view.Nodes[name]) != nil {
			away = append(away, name)
		}
	}
	if len(away) > 0 {
		return fmt.Errorf("%w: %s; start it, or remove it with 'understudy cluster nodes remove', and repeat the command",
			ErrUnreachableMember, strings.Join(away, ", "))
	}
	return r.onlyMembers(ctx, view)
}

var errStranger = errors.New("a Consul agent that is not a member would learn the new key")

// onlyMembers fails if a non-member's agent takes part in gossip, which carries the new key.
func (r GossipRotation) onlyMembers(ctx context.Context, view cluster.View) error {
	running, err := registry.RetryRead(ctx, r.Registry.Gossip.Running)
	if err != nil {
		return err
	}
	for _, name := range running {
		if _, member := view.Nodes[name]; !member {
			return fmt.Errorf("%w: %s; stop it or block its host in the firewall, and repeat the command", errStranger, name)
		}
	}
	return nil
}

func (r GossipRotation) keep(ctx context.Context, view cluster.View, key string) error {
	var failed []error
	for _, name := range slices.Sorted(maps.Keys(view.Nodes)) {
		failed = append(failed, r.Peers.KeepGossipKey(ctx, view.Nodes[name], key))
	}
	return errors.Join(failed...)
}

// KeepGossipKey saves the key on this host. Joining hosts need it, and so does an agent that has
// lost its data.
func KeepGossipKey(h *node.Host, key string) error {
	if err := h.Certs.InstallGossipKey(key); err != nil {
		return err
	}
	return ConfigureConsul(h)
}
