package registry

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/internal/wait"
)

// Leader returns the node that runs Consul's leader, as far as the local agent knows. Without a
// leader it returns false and no error.
func (c *Raft) Leader(ctx context.Context) (node string, ok bool, err error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	peers, err := c.peers(stale(ctx))
	i := slices.IndexFunc(peers, func(p *api.RaftServer) bool { return p.Leader })
	if i < 0 {
		return "", false, err
	}
	if last := c.lastLeader.Load(); last != nil && last.Member && last.ID == peers[i].ID {
		return last.Node, true, nil
	}
	view, err := c.view(stale(ctx))
	if err != nil {
		return "", false, err
	}
	leader := identify(*peers[i], view)
	c.lastLeader.Store(&leader)
	return leader.Node, true, nil
}

// LeaderHeard returns when the local server last heard from Consul's leader. Leader can name a
// leader for seconds after it has gone. Without a leader, known is false and there is no error.
func (c *Raft) LeaderHeard(ctx context.Context) (at time.Time, known bool, err error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	// A server that has heard no leader since its start answers no read, not even a stale one.
	if leader, err := c.api.Status().LeaderWithQueryOptions(reading(ctx)); err == nil && leader == "" {
		return time.Time{}, false, nil
	}
	_, meta, err := c.api.KV().Get(keyCluster, stale(ctx))
	if err != nil {
		return time.Time{}, false, failed("read the last contact with Consul's leader", err)
	}
	return time.Now().Add(-meta.LastContact), meta.KnownLeader, nil
}

// SilentLeader reads through Consul's leader. It returns that leader's IP address if no answer
// comes within limit, although the local server follows the leader before and after. It also
// returns the address of a leader that is cut off from gossip, because that leader drops all other
// nodes from DNS. Otherwise it returns "".
func (c *Raft) SilentLeader(ctx context.Context, limit time.Duration) (address string) {
	before := c.leaderAddress(ctx)
	if before == "" {
		return ""
	}
	read, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	_, _, err := c.api.KV().Get(keyCluster, consistent(read))
	answered := err == nil || errors.Is(failed("read", err), ErrRefused)
	if answered && !c.isCutOffFromGossip(ctx, before) || c.leaderAddress(ctx) != before {
		return ""
	}
	return before
}

// leaderAddress returns the IP address of the leader that the local server follows, or "".
func (c *Raft) leaderAddress(ctx context.Context) string {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	leader, _ := c.api.Status().LeaderWithQueryOptions(reading(ctx)) // empty after an error
	at, err := netip.ParseAddrPort(leader)
	if err != nil {
		return ""
	}
	return at.Addr().String()
}

// Transfer hands Consul's leadership to the server on toNode.
//
// The agent sends this request through a random server, which may be cut off from the leader. It
// switches to another one only after an error, so Transfer tries again.
func (c *Raft) Transfer(ctx context.Context, toNode string) error {
	unavailable := func(err error) bool { // not if Raft has tried, because that stops writes
		return errors.Is(err, ErrUnavailable) && !strings.Contains(err.Error(), "leadership transfer")
	}
	return wait.RetryIf(ctx, retryInterval, transferTime, unavailable, func() error { return c.transfer(ctx, toNode) })
}

// transferTime allows for two servers that each hold the request for rpc_hold_timeout.
const transferTime = 3 * time.Second

func (c *Raft) transfer(ctx context.Context, toNode string) error {
	s, err := c.server(ctx, toNode)
	if err != nil || s.Leader {
		return err
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	doing := "transfer Raft leadership to " + toNode
	agents, err := c.members(ctx)
	if err != nil {
		return err
	}
	if !s.runsAmong(agents) { // Raft would refuse all writes while it waits for that server
		return fmt.Errorf("%s: %w: gossip counts that server as failed", doing, ErrUnavailable)
	}
	done, err := c.api.Operator().RaftLeaderTransfer(s.ID, reading(ctx))
	if err != nil {
		return failed(doing, err)
	}
	if !done.Success {
		return fmt.Errorf("%s: refused", doing)
	}
	return nil
}

// Campaign makes the local server start an election, although it hears a leader. It does not wait
// for the result. It needs an edit in packaging/build-consul; any other Consul returns an error.
func (c *Raft) Campaign(ctx context.Context) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	if _, err := c.api.Operator().RaftLeaderTransfer("campaign", reading(ctx)); err != nil {
		return failed("start a Raft election", err)
	}
	return nil
}

// TransferFrom returns once a server on another node is Consul's leader. It asks for a transfer as
// often as needed, because the old leader may win the election that a transfer starts. It gives up
// after the time of two elections.
func (c *Raft) TransferFrom(ctx context.Context, node string) error {
	temporary := func(err error) bool { return !errors.Is(err, ErrRefused) }
	return wait.RetryIf(ctx, retryInterval, 2*electionTime, temporary, func() error {
		s, err := c.server(ctx, node)
		if errors.Is(err, ErrUnknownServer) || err == nil && !s.Leader {
			return nil
		}
		if err != nil {
			return err
		}
		ctx, cancel := c.withTimeout(ctx)
		defer cancel()
		if _, err := c.api.Operator().RaftLeaderTransfer("", reading(ctx)); err != nil {
			return failed("transfer Raft leadership from "+node, err)
		}
		return fmt.Errorf("no other server than %s is known to be Consul's leader", node)
	})
}
