package registry

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Raft manages Consul's servers and their leader.
type Raft struct {
	*conn
	lastLeader atomic.Pointer[Server] // saves a read of the members each time consul-watcher asks
}

// Server is one Consul server in the Raft configuration.
type Server struct {
	ID      string
	Address string // IP address
	Node    string // see identify
	Member  bool   // a manager or a witness has its address
	Leader  bool
	Voter   bool
}

// isNameless reports whether the server belongs to no member, and only its address is known.
func (s Server) isNameless() bool { return s.Node == s.Address }

// runsAmong reports whether the server is one of gossip's running agents. It compares IDs, because
// gossip may name a server after a removed node that had the same address.
func (s Server) runsAmong(agents []api.AgentMember) bool {
	return slices.ContainsFunc(agents, func(a api.AgentMember) bool { return a.Tags["id"] == s.ID && isRunning(a) })
}

// identify names a server after the member that has its address. Any other server keeps the name
// that gossip gives it, or else gets its address as a name.
//
// Gossip alone is not enough. An agent that restarts forgets the members that are down. And it may
// name a server after a removed node that had the same address.
func identify(peer api.RaftServer, view cluster.View) Server {
	s := Server{ID: peer.ID, Address: peer.Address, Node: peer.Node, Leader: peer.Leader, Voter: peer.Voter}
	if at, err := netip.ParseAddrPort(peer.Address); err == nil {
		s.Address = at.Addr().String()
	}
	for _, name := range view.Voters() {
		if view.Nodes[name].Address == s.Address {
			s.Node, s.Member = name, true
			return s
		}
	}
	if _, taken := view.Nodes[s.Node]; taken || s.Node == "(unknown)" {
		s.Node = s.Address
	}
	return s
}

// ErrUnknownServer means that no Consul server runs on a node of this name.
var ErrUnknownServer = errors.New("no consul server of this name")

// Servers returns the Raft configuration from Consul's leader.
func (c *Raft) Servers(ctx context.Context) ([]Server, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	peers, err := c.peers(reading(ctx))
	if err != nil {
		return nil, err
	}
	// A host is a member before its server starts. So the members, read second, include every host
	// that is joining.
	view, err := c.view(consistent(ctx))
	if err != nil {
		return nil, err
	}
	var servers []Server
	for _, p := range peers {
		servers = append(servers, identify(*p, view))
	}
	return servers, nil
}

func (c *Raft) peers(q *api.QueryOptions) ([]*api.RaftServer, error) {
	conf, err := c.api.Operator().RaftGetConfiguration(q)
	if err != nil {
		return nil, failed("read the Raft configuration", err)
	}
	return conf.Servers, nil
}

func (c *Raft) server(ctx context.Context, node string) (Server, error) {
	servers, err := c.Servers(ctx)
	if err != nil {
		return Server{}, err
	}
	for _, s := range servers {
		if s.Node == node {
			return s, nil
		}
	}
	return Server{}, fmt.Errorf("server on %s: %w", node, ErrUnknownServer)
}

// Reconcile gives all servers the state of Consul's leader, by restoring a snapshot of it. Writes
// between the snapshot and the restore are lost. The client needs a manager's operator token.
//
// Servers disagree after most of them were reverted: Raft replaces conflicting log entries, but no
// server undoes those that it has applied.
func (c *Raft) Reconcile(ctx context.Context) error {
	// The leader closes a follower's connection without reading the end of its TLS stream. That
	// resets the connection, and can cut the snapshot off. Consul refuses to restore a part.
	return Retry(ctx, func() error { return c.saveAndRestore(ctx) })
}

func (c *Raft) saveAndRestore(ctx context.Context) error {
	snapshot, _, err := c.api.Snapshot().Save(consistent(ctx))
	if err != nil {
		return failed("save a snapshot of Consul", err)
	}
	defer snapshot.Close()
	if err := c.api.Snapshot().Restore(writing(ctx), snapshot); err != nil {
		return failed("restore a snapshot of Consul", err)
	}
	return nil
}

// WaitVoter waits until the server on node is a Raft voter, or ctx ends.
func (c *Raft) WaitVoter(ctx context.Context, node string) error {
	for {
		s, err := c.server(ctx, node)
		if err == nil && s.Voter {
			return nil
		}
		if wait.Sleep(ctx, 100*time.Millisecond) != nil {
			return fmt.Errorf("wait for %s to become a voter: %w", node, cmp.Or(err, ctx.Err()))
		}
	}
}

// Leave is Agent.Leave for the local server, which has this IP address. It calls removed as soon as
// Raft's configuration no longer lists the server, some seconds before the agent ends. If the agent
// ends first, Leave fails: the others may need its vote, so the caller must start it and try again.
// Leave does not begin while a listed server has no leader.
func (c *Raft) Leave(ctx context.Context, address string, removed func() error) error {
	listed, err := c.lists(ctx, address)
	if err != nil {
		return err
	}
	if listed && c.leaderAddress(ctx) == "" {
		return errors.New("leave Consul: it has no leader, and may need this server's vote to elect one")
	}
	ended := make(chan error, 1)
	go func() { ended <- (&Agent{c.conn}).Leave(ctx) }()
	for {
		select {
		case err := <-ended:
			return cmp.Or(err, errors.New("leave Consul: no leader has removed this server from Raft"))
		case <-time.After(leavePoll):
		}
		if listed, err := c.lists(ctx, address); err == nil && !listed {
			err := removed()
			return errors.Join(err, <-ended)
		}
	}
}

// leavePoll is well below leave_drain_time, the least that a server runs after it has left gossip.
const leavePoll = 50 * time.Millisecond

// lists reports whether Addresses has this one.
func (c *Raft) lists(ctx context.Context, address string) (bool, error) {
	addresses, err := c.Addresses(ctx)
	return slices.Contains(addresses, address), err
}

// Addresses returns the IP addresses in the local server's copy of the Raft configuration. It needs
// neither a leader nor a token.
func (c *Raft) Addresses(ctx context.Context) (addresses []string, err error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	peers, err := c.api.Status().PeersWithQueryOptions(reading(ctx))
	if err != nil {
		return nil, failed("read the Raft peers", err)
	}
	for _, peer := range peers {
		if at, err := netip.ParseAddrPort(peer); err == nil {
			addresses = append(addresses, at.Addr().String())
		}
	}
	return addresses, nil
}

// RemovePeer removes a node's server from Raft, gossip and the catalog. Its agent must be stopped,
// or it would rejoin. RemovePeer is idempotent. Retry after ErrUnavailable, because the removed
// server may have been Consul's leader.
//
// It also removes every nameless server, because any of them may be the node's. It never removes
// the server of a member.
func (c *Raft) RemovePeer(ctx context.Context, node string) error {
	servers, err := c.Servers(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	for _, s := range servers {
		if s.Member || s.Node != node && !s.isNameless() {
			continue
		}
		// By ID, because a new server may have taken the address by now.
		if err := c.api.Operator().RaftRemovePeerByID(s.ID, writing(ctx)); err != nil {
			return failed("remove Raft peer "+s.Node, err)
		}
	}
	if err := c.forceLeave(ctx, node); err != nil {
		return err
	}
	_, err = c.api.Catalog().Deregister(&api.CatalogDeregistration{Node: node}, writing(ctx))
	if err != nil {
		return failed("deregister "+node, err)
	}
	return nil
}

// RemoveDeadServers removes the servers of these removed nodes from Raft and gossip, unless their
// agents still run. It returns the nodes whose servers it has removed. Unlike RemovePeer, it leaves
// nameless servers alone: after a revert of Consul, such a server can be a newer member's.
func (c *Raft) RemoveDeadServers(ctx context.Context, nodes []string) (removed []string, err error) {
	servers, err := c.Servers(ctx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	agents, err := c.members(ctx)
	if err != nil {
		return nil, err
	}
	for _, s := range servers {
		if s.Member || !slices.Contains(nodes, s.Node) || s.runsAmong(agents) {
			continue
		}
		if err := c.api.Operator().RaftRemovePeerByID(s.ID, writing(ctx)); err != nil {
			return removed, failed("remove Raft peer "+s.Node, err)
		}
		removed = append(removed, s.Node)
		if err := c.forceLeave(ctx, s.Node); err != nil {
			return removed, err
		}
	}
	return removed, nil
}

// forceLeave succeeds also if gossip does not know the node.
func (c *Raft) forceLeave(ctx context.Context, node string) error {
	err := c.api.Agent().ForceLeaveOptions(node, api.ForceLeaveOpts{}, reading(ctx))
	if err != nil && !isStatus(err, http.StatusNotFound) && !isStatus(err, http.StatusInternalServerError) {
		return failed("force "+node+" to leave", err)
	}
	return nil
}

// EnsureAutopilot keeps Consul from removing dead servers: a manager stays a member, with its
// sessions, until an operator removes it. The agents' configuration may not take effect, so
// EnsureAutopilot writes the settings and reads them back. It also undoes a witness's changes to
// them, which could keep servers from getting a vote.
func (c *Raft) EnsureAutopilot(ctx context.Context) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	for range casAttempts {
		conf, err := RetryRead(ctx, c.autopilot)
		if err != nil {
			return err
		}
		want := &api.AutopilotConfiguration{
			ServerStabilizationTime: api.NewReadableDuration(stabilization),
			LastContactThreshold:    api.NewReadableDuration(lastContact),
			MaxTrailingLogs:         maxTrailingLogs,
			CreateIndex:             conf.CreateIndex,
			ModifyIndex:             conf.ModifyIndex,
		}
		if reflect.DeepEqual(conf, want) {
			return nil
		}
		if _, err := c.api.Operator().AutopilotCASConfiguration(want, writing(ctx)); err != nil {
			return failed("write autopilot configuration", err)
		}
	}
	return fmt.Errorf("write autopilot configuration: %w", ErrConflict)
}

// autopilot reads the autopilot configuration. A newly elected leader may not have one yet.
func (c *Raft) autopilot(ctx context.Context) (*api.AutopilotConfiguration, error) {
	conf, err := c.api.Operator().AutopilotGetConfiguration(reading(ctx))
	if err != nil {
		return nil, failed("read autopilot configuration", err)
	}
	return conf, nil
}

const (
	// stabilization is how long a new server must be healthy before it may
	// vote. Consul's default of 10 s only makes joins slower.
	stabilization = time.Second

	// lastContact is how far a healthy server may lag. With Consul's default of 200 ms, a server on a
	// busy host does not become a voter.
	lastContact = time.Second

	// maxTrailingLogs is how many entries of Raft's log a healthy server may lack. It is Consul's
	// default.
	maxTrailingLogs = 250
)
