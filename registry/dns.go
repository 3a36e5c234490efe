package registry

import (
	"context"
	"errors"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// DNSName returns the name in Consul's DNS for the nodes of a role. Its SRV records carry the port
// of PostgreSQL.
func DNSName(role cluster.Role) string {
	kind := cluster.Manager
	if role == cluster.RoleRunner {
		kind = cluster.Runner
	}
	return string(role) + "." + roleService(kind) + ".service.consul"
}

// roleService names the service in which nodes of a kind announce their roles. Consul's ACLs do
// not cover tags, so a runner in the managers' service could announce itself as the active node.
func roleService(kind cluster.Kind) string {
	if !kind.HasDatabase() {
		return "runners"
	}
	return cluster.ServiceID
}

// roleID is a separate service from the one with the health checks. DNS omits a service with a
// failing check, but an active node whose file check fails is still active. The role's own check
// fails only when the node or its handler-runner is gone.
const (
	roleID    = cluster.ServiceID + "-role"
	roleCheck = "service:" + roleID // as Consul names it
)

// The metadata keys of an announcement.
const (
	announced = "announced" // makes each announcement unique
	macKey    = "mac"       // see MACs
)

// Announce publishes this node's role in Consul's DNS, replacing the previous role. It returns when
// Consul's leader has it; the DNS of a follower may lag. DNS omits the node unless KeepAnnounced is
// called within the TTL. Without a leader it changes nothing, and the error wraps ErrUnavailable.
func (c *Agent) Announce(ctx context.Context, n cluster.Node, role cluster.Role, mac string, ttl time.Duration) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	// Check for a leader first. Without one the agent would block, and accept no check updates.
	if _, err := c.announcement(ctx, n.Name); err != nil {
		return err
	}
	// The agent skips the sync of an unchanged service, even if the last sync failed
	// (setServiceStateLocked in Consul's agent/local/state.go). The stamp makes it differ.
	stamp := time.Now().Format(time.RFC3339Nano)
	service := &api.AgentServiceRegistration{
		ID: roleID, Name: roleService(n.Kind), Port: n.Ports.Postgres, Meta: map[string]string{announced: stamp, macKey: mac},
		Check: &api.AgentServiceCheck{TTL: ttl.String(), Status: api.HealthPassing, Notes: stamp},
	}
	if role != cluster.RoleNone {
		service.Tags = []string{string(role)}
	}
	if err := c.api.Agent().ServiceRegisterOpts(service, api.ServiceRegisterOpts{}.WithContext(ctx)); err != nil {
		return failed("announce the role", err)
	}
	for end := time.Now().Add(announceTimeout); ; {
		there, err := c.announcement(ctx, n.Name)
		if err != nil || there == stamp {
			return err
		}
		if time.Now().After(end) {
			return errors.New("announce the role: the agent did not sync it to the servers in time")
		}
		_ = wait.Sleep(ctx, 20*time.Millisecond) // the next read fails if ctx has ended
	}
}

// announceTimeout is how long the agent may take to sync to the servers. It retries a failed sync
// only after a minute.
const announceTimeout = 2 * time.Second

// announcement returns the stamp of the latest announcement that the servers have.
func (c *Agent) announcement(ctx context.Context, node string) (stamp string, err error) {
	there, _, err := c.api.Catalog().Node(node, consistent(ctx))
	if err != nil {
		return "", failed("read what "+node+" announces", err)
	}
	if there == nil || there.Services[roleID] == nil {
		return "", nil
	}
	return there.Services[roleID].Meta[announced], nil
}

// MACs returns the MAC address that each manager last announced, also if that manager is down. With
// it, the manager answers for the cluster's address.
func (c *Agent) MACs(ctx context.Context) (map[string]string, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	roles, _, err := c.api.Catalog().Service(roleService(cluster.Manager), "", reading(ctx))
	if err != nil {
		return nil, failed("read the managers' MAC addresses", err)
	}
	macs := map[string]string{}
	for _, role := range roles {
		if mac := role.ServiceMeta[macKey]; mac != "" {
			macs[role.Node] = mac
		}
	}
	return macs, nil
}

// KeepAnnounced resets the TTL of the announcement. It needs no Consul leader. The error wraps
// ErrNotRegistered if the agent has no announcement.
func (c *Agent) KeepAnnounced(ctx context.Context) error { return c.post(ctx, roleCheck, true, "") }
