package registry

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
)

// RemoveForeignServices deletes the services and checks from Consul's catalog that are not a
// member's own, and returns the nodes that had any. It needs an operator's token. It is idempotent.
//
// A token may register its service on any node, even in place of that node's own. The node's agent
// may neither read nor replace such an entry. So the entry outlasts the token. It can falsify DNS,
// and freeze the results of a manager's checks.
func (c *Store) RemoveForeignServices(ctx context.Context) (nodes []string, err error) {
	foreign, err := RetryRead(ctx, c.foreignEntries)
	if err != nil {
		return nil, err
	}
	// JSON changes an ID that is not UTF-8, but Consul's index changes it in the same way.
	for _, entry := range foreign {
		if err := Retry(ctx, func() error { return c.deregister(ctx, entry) }); err != nil {
			return nil, err
		}
		nodes = append(nodes, entry.Node)
	}
	slices.Sort(nodes)
	return slices.Compact(nodes), nil
}

func (c *Store) deregister(ctx context.Context, entry api.CatalogDeregistration) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	if _, err := c.api.Catalog().Deregister(&entry, writing(ctx)); err != nil {
		return failed("delete a foreign service from the catalog", err)
	}
	return nil
}

// foreignEntries lists what RemoveForeignServices deletes. It reads the members last, so that it
// knows a node that joins meanwhile.
func (c *Store) foreignEntries(ctx context.Context) (foreign []api.CatalogDeregistration, err error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	checks, _, err := c.api.Health().State(api.HealthAny, consistent(ctx))
	if err != nil {
		return nil, failed("read health", err)
	}
	nodes, _, err := c.api.Catalog().Nodes(consistent(ctx))
	if err != nil {
		return nil, failed("list the nodes of the catalog", err)
	}
	services := map[string][]*api.AgentService{}
	for _, n := range nodes {
		list, _, err := c.api.Catalog().NodeServiceList(n.Node, consistent(ctx))
		switch {
		case err != nil && strings.Contains(err.Error(), "json: "): // Consul cannot encode a forged value, such as NaN
			foreign = append(foreign, api.CatalogDeregistration{Node: n.Node})
		case err != nil:
			return nil, failed(fmt.Sprintf("list the services of %.60q", n.Node), err)
		case list != nil:
			services[n.Node] = list.Services
		}
	}
	view, err := c.View(ctx)
	if err != nil {
		return nil, err
	}
	for node, list := range services {
		for _, s := range list {
			if !isOwnService(view, node, s.ID, s.Service) {
				foreign = append(foreign, api.CatalogDeregistration{Node: node, ServiceID: s.ID})
			}
		}
	}
	for _, check := range checks { // a check keeps the name of a service that was replaced
		if check.ServiceID != "" && !isOwnService(view, check.Node, check.ServiceID, check.ServiceName) {
			foreign = append(foreign, api.CatalogDeregistration{Node: check.Node, CheckID: check.CheckID})
		}
	}
	return foreign, nil
}

// isOwnService reports whether a member, or Consul itself, registers this service on the node.
func isOwnService(view cluster.View, node, id, name string) bool {
	n, member := view.Nodes[node]
	return id == "consul" && name == id ||
		member && (id == cluster.ServiceID && name == checksOf(node) || id == roleID && name == roleService(n.Kind))
}
