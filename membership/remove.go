package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/registry"
)

// Removal removes a member from the cluster.
type Removal struct {
	Registry *registry.Client
	Peers    *api.Client
	By       string // the node that runs the removal, for the tombstone
	Force    bool   // remove a node even if no other can take over or has all commits, or if commits stop

	// Untrusted continues although the node's Consul agent runs, so that its host cannot delay the
	// rotation of the keys.
	Untrusted bool

	// WaitFiles waits until one of the nodes to, or any manager, has the files of from. If it is
	// nil, the removal does not wait for files.
	WaitFiles func(ctx context.Context, from cluster.Node, to ...string) error
}

// ErrLast is returned by Remove for the only manager.
var ErrLast = errors.New("it is the last member that can be active; use 'understudy cluster teardown' instead")

// Remove removes a member permanently. An active node hands over first. Remove is safe to repeat
// after an interruption.
func (r Removal) Remove(ctx context.Context, view cluster.View, name string, show Progress) error {
	n, member := view.Nodes[name]
	if slices.Equal(view.Managers(), []string{name}) {
		return fmt.Errorf("remove %s: %w", name, ErrLast)
	}
	saveFiles := func(ctx context.Context) error { return r.saveFiles(ctx, n) }
	revoke := step{"revoke its tokens", func(ctx context.Context) error { return unfinished(r.Registry.ACL.Revoke(ctx, name)) }}
	expel := step{"remove it from Consul", func(ctx context.Context) error { return r.expel(ctx, name) }}
	steps := []step{
		{"check Consul's quorum", func(ctx context.Context) error { return r.checkQuorum(ctx, view, name) }},
		{"wait for its files", saveFiles},
		{"hand over", func(ctx context.Context) error { return r.handOver(ctx, name) }},
		{"wait for its last files", saveFiles},
		// A leader that leaves cannot remove itself from Raft. The last server would have no quorum.
		{"move Consul's leader away", func(ctx context.Context) error { return r.Registry.Raft.TransferFrom(ctx, name) }},
		{"write the tombstone", func(ctx context.Context) error { return r.writeTombstone(ctx, name) }},
		revoke,
		{"wait for the node to stop", func(ctx context.Context) error { return r.waitForStop(ctx, n) }},
		expel,
	}
	if r.Force {
		steps = slices.DeleteFunc(steps, func(s step) bool { return strings.Contains(s.name, "quorum") })
	}
	if !r.Force && view.SyncMode() == cluster.Strict {
		check := func(ctx context.Context) error { return checkStandbysWithout(ctx, view, name, r.Peers.Report) }
		steps = slices.Insert(steps, 1, step{"check the standbys", check})
	}
	if r.WaitFiles == nil {
		steps = slices.DeleteFunc(steps, func(s step) bool { return strings.HasSuffix(s.name, " files") })
	}
	if !member { // an earlier attempt wrote the tombstone
		steps = []step{revoke, expel}
	}
	if err := runAll(ctx, steps, show); err != nil {
		return fmt.Errorf("remove %s: %w", name, err)
	}
	return nil
}

var errUnfinished = errors.New("the node is no longer listed, but Consul may still accept its tokens " +
	"and count its vote; repeat the command")

// unfinished adds errUnfinished to the error of a step after the tombstone.
func unfinished(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w; %w", err, errUnfinished)
}

// checkQuorum counts the voters whose Consul agent is alive. It also asks their APIs, because
// Consul's gossip takes long to notice a dead host.
func (r Removal) checkQuorum(ctx context.Context, view cluster.View, name string) error {
	alive, err := r.Registry.Gossip.Alive(ctx)
	if err != nil {
		return err
	}
	others := slices.DeleteFunc(view.Voters(), func(voter string) bool {
		return voter == name || !slices.Contains(alive, voter) || !r.answers(ctx, view.Nodes[voter])
	})
	servers, err := r.Registry.Raft.Servers(ctx)
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(servers, func(s registry.Server) bool { return s.Node == name }) {
		return nil // it has no vote to lose, as when its join failed before Consul started
	}
	var strays []string
	for _, s := range servers {
		if s.Voter && !s.Member {
			strays = append(strays, s.Node)
		}
	}
	return view.CheckQuorumWithout(name, others, strays)
}

// answerTimeout is how long a node may take to answer before it counts as silent.
const answerTimeout = 2 * time.Second

func (r Removal) answers(ctx context.Context, n cluster.Node) bool {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	return r.Peers.Ping(ctx, n) == nil
}

// writeTombstone ends the membership. Without Force, it refuses if that could lose commits or
// Consul's quorum. The earlier steps can take minutes, and another removal may run beside them.
func (r Removal) writeTombstone(ctx context.Context, name string) error {
	if view, err := checkedView(ctx, r.Registry); err == nil { // Force also removes an invalid member
		if err := r.checkNotServing(ctx, view, name); err != nil {
			return err
		}
	}
	if r.Force {
		return r.Registry.Store.RemoveNode(ctx, name, r.By)
	}
	return r.Registry.Store.RemoveNodeIf(ctx, name, r.By, func(view cluster.View) error {
		if err := view.CheckMembers(); err != nil {
			return err
		}
		if err := r.checkCommits(ctx, view, name); err != nil {
			return err
		}
		return r.checkQuorum(ctx, view, name)
	})
}

// checkCommits fails if the removal could lose commits. A silent node does not count as active,
// because a dead one holds the lock until its session expires.
func (r Removal) checkCommits(ctx context.Context, view cluster.View, name string) error {
	if err := view.CheckRemoval(name); err != nil {
		return fmt.Errorf("%w; repeat the command when a node is active, or add --force to give up those commits", err)
	}
	active, _ := view.Active()
	view.Leader.Held = false
	if view.CheckRemoval(name) != nil && !r.answers(ctx, active) {
		return fmt.Errorf("the active node %s does not answer, and a failover may need %s; "+
			"repeat the command when %[1]s answers, or after the failover", active.Name, name)
	}
	return nil
}

// checkNotServing refuses the elected node if it is open without the lock, even with Force. That is
// failsafe mode with an empty sync set. The node would not read its tombstone, and would continue
// beside its successor. In a pause, a node without the lock may well reach Consul.
func (r Removal) checkNotServing(ctx context.Context, view cluster.View, name string) error {
	n, member := view.Nodes[name]
	if !member || view.Elected.Node != name || view.Leader.Held || view.Paused() || r.Untrusted {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	if report, err := r.Peers.Report(ctx, n); err == nil && report.Open {
		return fmt.Errorf("%s is still active, although it does not reach Consul, and would not learn of its removal; "+
			"repair its Consul agent, or shut that host down first; if you do not trust that host, add --rotate-keys", name)
	}
	return nil
}

// checkedView reads a view for a caller that dials its members.
func checkedView(ctx context.Context, reg *registry.Client) (cluster.View, error) {
	view, err := reg.Store.View(ctx)
	if err != nil {
		return view, err
	}
	return view, view.CheckMembers()
}

// handOver hands over to the best other manager if name is active.
func (r Removal) handOver(ctx context.Context, name string) error {
	view, err := checkedView(ctx, r.Registry)
	if err != nil || view.Leader.Node != name || !view.Leader.Held {
		return err
	}
	request := api.SetActiveRequest{Why: "the active node is removed", SkipFiles: r.WaitFiles == nil}
	ask := func(ctx context.Context) error { return r.Peers.SetActive(ctx, view.Nodes[name], request) }
	err = replaceActive(ctx, name, ask, r.waitForActive)
	switch {
	case err == nil || ctx.Err() != nil:
		return err
	case !r.Force:
		return fmt.Errorf("%s is active and no other node can take over: %w; add --force to remove it anyway", name, err)
	}
	return nil
}

const (
	// maxHandOvers bounds the outages that one removal causes.
	maxHandOvers = 3
	// followTimeout is how long standbys have to follow a node that was elected again.
	followTimeout = 30 * time.Second
)

// replaceActive hands over until another node than name is active. When the successor does not take
// the lock in time, the next election may choose name again.
func replaceActive(ctx context.Context, name string,
	handOver func(context.Context) error, waitForActive func(context.Context) (string, error),
) error {
	if err := handOver(ctx); err != nil {
		ctx, cancel := context.WithTimeout(ctx, answerTimeout)
		defer cancel()
		if active, waitErr := waitForActive(ctx); waitErr == nil && active != name {
			return nil // a failover has replaced it meanwhile
		}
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
		if err := wait.RetryIf(ctx, retryEvery, followTimeout, anyError, func() error { return handOver(ctx) }); err != nil {
			return err
		}
	}
}

// waitForActive waits until a node is active, and returns its name.
func (r Removal) waitForActive(ctx context.Context) (name string, err error) {
	err = waitFor(ctx, func(ctx context.Context) (bool, string) {
		view, err := r.Registry.Store.View(ctx)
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
	if !r.answers(ctx, n) {
		return ErrSkipped
	}
	view, err := checkedView(ctx, r.Registry)
	if err != nil {
		return err
	}
	if view.Leader.Node == n.Name {
		return r.WaitFiles(ctx, n)
	}
	// The wait does not cover held files. If the report fails, only the wait decides.
	if report, _ := r.Peers.Report(ctx, view.Nodes[view.Leader.Node]); len(report.Files.Held) > 0 {
		return fmt.Errorf("a removal from %s is held, and %s may have the only copy of those files. "+
			"Run 'understudy files confirm %[1]s' or 'understudy files refuse %[1]s' first, or add --skip-files", report.Files.Held[0], n.Name)
	}
	return r.WaitFiles(ctx, n, view.Leader.Node)
}

// waitForStop waits until a reachable node has seen its removal and stopped, because it needs
// Consul until then. An unreachable node learns of its removal when it returns. The removal
// continues even if the node does not stop in time.
func (r Removal) waitForStop(ctx context.Context, n cluster.Node) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.WithdrawTime)
	defer cancel()
	for missed := 0; missed < 3; {
		var refused *api.Error
		switch err := r.Peers.Ping(ctx, n); {
		case errors.As(err, &refused) && refused.Code == api.CodeHasLeft:
			return nil
		case err == nil || refused != nil: // it refuses all calls once its tokens are revoked
			missed = 0
		default:
			missed++
		}
		if wait.Sleep(ctx, 200*time.Millisecond) != nil {
			return fmt.Errorf("%w: %s has not reported that it has stopped, so its database and units may still run; "+
				"see 'journalctl -u %s' on that host", ErrSkipped, n.Name, handlerUnit)
		}
	}
	return nil
}

// expel forces a node out of Consul, in case it was down and could not leave. The node that runs
// the command cannot expel itself, and must leave gracefully.
//
// expel fails while the node's agent runs, because Consul would make it a voter again.
func (r Removal) expel(ctx context.Context, name string) error {
	if name != r.By {
		if err := r.Registry.Raft.RemovePeer(ctx, name); err != nil {
			return unfinished(err)
		}
	}
	if runs, err := r.agentKeepsRunning(ctx, name); !runs || r.Untrusted {
		return cmp.Or(err, ctx.Err())
	}
	return cmp.Or(ctx.Err(), fmt.Errorf("the Consul agent of %s still runs, and can rejoin. "+
		"Run 'understudy cluster teardown --yes' there, then repeat this command on a remaining manager. "+
		"Do not shut down a manager or a witness before that: Consul may need its vote", name))
}

// agentKeepsRunning reports whether a node's Consul agent neither leaves nor fails in time. Gossip
// needs a few seconds to notice a dead host.
func (r Removal) agentKeepsRunning(ctx context.Context, name string) (bool, error) {
	const stall = 3 * time.Second // an agent that is only slow drops out of gossip, and returns
	ctx, cancel := context.WithTimeout(ctx, cluster.WithdrawTime)
	defer cancel()
	for seen := (time.Time{}); ; _ = wait.Sleep(ctx, retryEvery) {
		// The token of a removed node lists no members. Its own agent runs as long as it answers.
		switch running, err := r.Registry.Gossip.Running(ctx); {
		case ctx.Err() != nil:
			return true, nil
		case name == r.By && err != nil:
			return false, nil
		case err != nil:
			return false, err
		case name == r.By || slices.Contains(running, name):
			seen = time.Now()
		case time.Since(seen) > stall:
			return false, nil
		}
	}
}

// Leave runs on the removed node. It stops PostgreSQL and the daemons, and leaves Consul
// gracefully so that the node no longer counts towards a quorum. Only handler-runner keeps running,
// to report the removal. Leave deletes the node's keys, and Consul's unit deletes Consul's data.
// The database stays as it is. Leave is idempotent.
//
// The units stay enabled, because only root can disable them. A marker file keeps them from
// starting. Until leaveAndMark has written it, they start at a boot, and Leave stops them again.
func Leave(ctx context.Context, h *node.Host, reg *registry.Client) error {
	if h.Record.Removed {
		return h.DeleteKeys()
	}
	deletePostgresKey(ctx, h)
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
	if err := leaveAndMark(ctx, h, reg); err != nil {
		return err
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

// leaveAndMark makes the Consul agent leave, and writes the marker file. With that file, Consul's
// unit deletes its data when the agent ends, and never starts again. So a server writes it only
// when it is out of Raft. Until then, the other servers may have no quorum without it.
func leaveAndMark(ctx context.Context, h *node.Host, reg *registry.Client) error {
	mark := func() error { return statefile.WriteText(h.Layout.Removed(), nil, 0o644) }
	if _, err := os.Stat(h.Layout.Removed()); err != nil && h.Record.Node.Kind.Votes() {
		if err := h.Units().Start(ctx, consulUnit); err != nil { // a failed attempt ends the agent
			return err
		}
		return reg.Raft.Leave(ctx, h.Record.Node.Address, mark)
	}
	if err := mark(); err != nil || isStopped(ctx, h, consulUnit) {
		return err
	}
	return reg.Agent.Leave(ctx)
}

func isStopped(ctx context.Context, h *node.Host, unit string) bool {
	s, err := h.Units().State(ctx, unit)
	return err == nil && s.Active == cluster.No
}

// deletePostgresKey must run before postgres-helper is stopped. A failure does not stop the
// removal: the other managers already reject that key.
func deletePostgresKey(ctx context.Context, h *node.Host) {
	if h.Record.Node.Kind != cluster.Manager || isStopped(ctx, h, helperUnit) {
		return
	}
	if err := h.Helper().DeleteKey(ctx); err != nil {
		h.Log.Warn("PostgreSQL keeps its key until 'understudy cluster teardown'", "error", err)
	}
}
