package registry

import (
	"context"
	"fmt"
	"slices"

	"github.com/hashicorp/consul/api"
)

// UpdateNodeID writes the local agent's node ID to the catalog, if that still has an earlier one.
// It reports whether it did. The client needs the agent's own token.
//
// An agent makes a new ID when its data directory is empty. The servers accept that ID only if
// gossip has seen the node fail (ensureNoNodeWithSimilarNameTxn in Consul's
// agent/consul/state/catalog.go). Otherwise they refuse all its updates, and the node's checks keep
// their last status. Consul's leader replaces the old Raft peer by itself.
func (c *Agent) UpdateNodeID(ctx context.Context, node string) (updated bool, err error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	members, err := c.members(ctx)
	if err != nil {
		return false, err
	}
	self := slices.IndexFunc(members, func(m api.AgentMember) bool { return m.Name == node })
	if self < 0 {
		return false, fmt.Errorf("read the node ID of %s: %w", node, ErrRefused)
	}
	listed, _, err := c.api.Catalog().Node(node, reading(ctx))
	if err != nil {
		return false, failed("read the node ID of "+node, err)
	}
	if listed == nil || !hasFormerID(*listed.Node, members[self]) {
		return false, nil
	}
	err = c.replaceID(ctx, *listed.Node, members[self].Tags["id"])
	return err == nil, err
}

// hasFormerID reports whether the catalog lists an earlier agent of the same host. An agent at
// another address is a copy of the node, and must not take its name.
func hasFormerID(listed api.Node, self api.AgentMember) bool {
	return listed.Address == self.Addr && listed.ID != self.Tags["id"]
}

// replaceID clears the ID and sets the new one in one transaction, because Consul lets any ID
// replace an empty one. A deregistration would instead end the node's sessions, and leave it
// without its serfHealth check for up to a minute.
func (c *Agent) replaceID(ctx context.Context, listed api.Node, id string) error {
	cleared, renewed := listed, listed
	cleared.ID, renewed.ID = "", id
	doing := "replace the node ID of " + listed.Node
	ok, result, _, err := c.api.Txn().Txn(api.TxnOps{
		{Node: &api.NodeTxnOp{Verb: api.NodeCAS, Node: cleared}},
		{Node: &api.NodeTxnOp{Verb: api.NodeSet, Node: renewed}},
	}, reading(ctx))
	switch {
	case err != nil:
		return failed(doing, err)
	case !ok:
		return fmt.Errorf("%s: %s", doing, result.Errors[0].What)
	}
	return nil
}
