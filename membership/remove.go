package membership

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/statefile"
)

// Removal takes a member out of the cluster.
type Removal struct {
	Registry *registry.Client
	Peers    *api.Client
	By       string // who removes, for the tombstone
	Force    bool   // although the member is active and nobody can take over

	// WaitFiles waits until one of the nodes to, or any manager, has the files of from. If it is
	// nil, the removal does not wait for files.
	WaitFiles func(ctx context.Context, from cluster.Node, to ...string) error
}

// ErrLast is the error of removing the only manager.
var ErrLast = errors.New("it is the last member that can be active; a cluster of none cannot be kept")

// Remove takes name out for good. The active node hands over first. It may be
// repeated when it was interrupted.
func (r Removal) Remove(ctx context.Context, view cluster.View, name string, show Progress) error {
	n, member := view.Nodes[name]
	if slices.Equal(view.Managers(), []string{name}) {
		return fmt.Errorf("remove %s: %w", name, ErrLast)
	}
	saveFiles := func(ctx context.Context) error { return r.saveFiles(ctx, n) }
	revoke := step{"revoke its tokens", func(ctx context.Context) error { return r.Registry.Revoke(ctx, name) }}
	expel := step{"take it out of Consul", func(ctx context.Context) error { return r.expel(ctx, name) }}
	steps := []step{
		{"wait for its files", saveFiles},
		{"hand over", func(ctx context.Context) error { return r.handOver(ctx, view, name) }},
		{"wait for its last files", saveFiles},
		{"write the tombstone", func(ctx context.Context) error { return r.Registry.RemoveNode(ctx, name, r.By) }},
		revoke,
		{"let the node withdraw", func(ctx context.Context) error { return r.withdraw(ctx, n) }},
		expel,
	}
	if !member { // the tombstone is there
		steps = []step{revoke, expel}
	}
	if err := inTurn(ctx, steps, show); err != nil {
		return fmt.Errorf("remove %s: %w", name, err)
	}
	return nil
}

// handOver moves activity to the best other manager.
func (r Removal) handOver(ctx context.Context, view cluster.View, name string) error {
	if view.Leader.Node != name || !view.Leader.Held {
		return nil
	}
	request := api.SetActiveRequest{Why: "the active node is removed", SkipFiles: r.WaitFiles == nil}
	ask := func(ctx context.Context) error { return r.Peers.SetActive(ctx, view.Nodes[name], request) }
	err := replaceActive(ctx, name, ask, r.waitForActive)
	switch {
	case err == nil || ctx.Err() != nil:
		return err
	case !r.Force:
		return fmt.Errorf("%s is active and no other node can take over: %w; --force removes it all the same", name, err)
	}
	return nil
}

const (
	// maxHandOvers bounds the outages that one removal causes.
	maxHandOvers = 3
	// followWithin is how long standbys have to follow a node that was elected again.
	followWithin = 30 * time.Second
)

// replaceActive hands over until another node than name is active. When the successor does not take
// the lock in time, the next election may choose name again.
func replaceActive(ctx context.Context, name string,
	handOver func(context.Context) error, waitForActive func(context.Context) (string, error),
) error {
	if err := handOver(ctx); err != nil {
		return err
	}
	for done := 1; ; done++ {
		if active, err := waitForActive(ctx); err != nil || active != name {
			return err
		}
		if done == maxHandOvers {
			return fmt.Errorf("it was elected again after each of %d hand-overs", done)
		}
		// The active node refuses until a standby follows it again.
		if err := retry(ctx, followWithin, handOver, func(error) bool { return true }); err != nil {
			return err
		}
	}
}

// waitForActive waits until a node is active, and returns its name.
func (r Removal) waitForActive(ctx context.Context) (name string, err error) {
	err = await(ctx, func(ctx context.Context) (bool, string) {
		view, err := r.Registry.View(ctx)
		if err != nil {
			return false, err.Error()
		}
		name = view.Leader.Node
		return view.Leader.Held && view.Leader.Ready, "no other node is active yet"
	})
	return name, err
}

// saveFiles waits until the files that only n may have are on the active node, or on any manager
// if n is active. Nobody can merge them once n is removed. An offline node cannot be waited for.
func (r Removal) saveFiles(ctx context.Context, n cluster.Node) error {
	if r.WaitFiles == nil || n.Kind != cluster.Manager {
		return nil
	}
	view, err := r.Registry.View(ctx)
	if err != nil {
		return err
	}
	ping, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	switch {
	case r.Peers.Ping(ping, n) != nil:
		return nil
	case view.Leader.Node == n.Name:
		return r.WaitFiles(ctx, n)
	}
	return r.WaitFiles(ctx, n, view.Leader.Node)
}

// withdrawWithin is how long a removed node that answers has to stop its part.
const withdrawWithin = 30 * time.Second

// withdraw waits until a node that can be reached has seen its removal and
// stopped, so that Consul is not taken from under it. One that cannot be
// reached is told when it comes back.
func (r Removal) withdraw(ctx context.Context, n cluster.Node) error {
	ctx, cancel := context.WithTimeout(ctx, withdrawWithin)
	defer cancel()
	for missed := 0; missed < 3; {
		report, err := r.Peers.Report(ctx, n)
		switch {
		case err != nil:
			missed++
		case report.Departed:
			return nil
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(200 * time.Millisecond):
		}
	}
	return nil
}

// expel takes a node out of Consul that may have been too dead to leave. The node
// on which the command runs cannot do that to itself, and has left gracefully.
func (r Removal) expel(ctx context.Context, name string) error {
	if name == r.By {
		return nil
	}
	return r.Registry.RemovePeer(ctx, name)
}

// WaitUntilGone gives a removed node time to leave Consul's gossip, so that it is not locked out
// in the middle of its departure. A node that stays is no error.
func (r Removal) WaitUntilGone(ctx context.Context, name string) {
	ctx, cancel := context.WithTimeout(ctx, withdrawWithin)
	defer cancel()
	_ = await(ctx, func(ctx context.Context) (bool, string) {
		alive, err := r.Registry.AliveMembers(ctx)
		return err == nil && !slices.Contains(alive, name), ""
	})
}

// Depart is the removed node's own part: it leaves Consul gracefully, so that it
// counts for no majority any more, and stops PostgreSQL and the daemons for good but
// handler-runner, which goes on telling that the node was removed. It deletes the node's
// keys; Consul's unit deletes Consul's data. The database stays as it is. It may be repeated.
//
// The units stay enabled, because only root may change that. A mark in whose presence
// they do not start keeps them down.
func Depart(ctx context.Context, h *node.Host, reg *registry.Client) error {
	if h.Record.Removed {
		return h.DeleteKeys()
	}
	deletePostgresKey(ctx, h)
	if err := statefile.WriteText(h.Layout.Removed(), nil, 0o644); err != nil {
		return err
	}
	units := h.Units()
	leaving := packaging.Daemons()
	if h.Record.Node.Kind == cluster.Manager {
		leaving = append(leaving, h.Config.Postgres.Unit)
	}
	for _, u := range leaving {
		if u == consulUnit || u == handlerUnit {
			continue
		}
		if err := units.Stop(ctx, u); err != nil {
			return err
		}
	}
	if s, err := units.State(ctx, consulUnit); err != nil || s.Active != cluster.No {
		if err := reg.Leave(ctx); err != nil {
			return err
		}
	}
	if err := units.Stop(ctx, consulUnit); err != nil {
		return err
	}
	if err := node.UpdateRecord(h.Layout.Membership(), func(r *node.Record) error {
		r.Removed = true
		return nil
	}); err != nil {
		return err
	}
	h.Record.Removed = true
	return h.DeleteKeys() // last, because handler-runner needs them to start until then
}

// deletePostgresKey must run before the mark is written, which keeps postgres-helper from starting.
// A failure does not hold up the departure: the other managers refuse that key by now.
func deletePostgresKey(ctx context.Context, h *node.Host) {
	if _, err := os.Stat(h.Layout.Removed()); err == nil || h.Record.Node.Kind != cluster.Manager {
		return
	}
	if err := h.Helper().DeleteKey(ctx); err != nil {
		h.Log.Warn("PostgreSQL keeps its key until 'understudy cluster teardown'", "error", err)
	}
}
