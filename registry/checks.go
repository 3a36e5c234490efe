package registry

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
)

// Checks registers, posts and reads the health checks of nodes.
type Checks struct{ *conn }

// ErrNotRegistered means that the local agent does not know the check. Register it again.
var ErrNotRegistered = errors.New("the check is not registered")

// CheckState is a health check as Consul's servers see it.
type CheckState struct {
	OK     bool   `json:"ok"`
	Output string `json:"output"` // may lag by check_update_interval
}

// Register registers node's service and its TTL checks with the local agent, which then syncs
// all of them to the servers. A new check starts as passing, because a failing one would release
// the leader lock. An existing check keeps its status.
func (c *Checks) Register(ctx context.Context, node string, ttls map[cluster.Check]time.Duration) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	q := reading(ctx)
	agent := c.api.Agent()
	known, err := agent.ChecksWithFilterOpts("", q)
	if err != nil {
		return failed("read the agent's checks", err)
	}
	service := &api.AgentServiceRegistration{ID: cluster.ServiceID, Name: checksOf(node)}
	if err := agent.ServiceRegisterOpts(service, api.ServiceRegisterOpts{}.WithContext(ctx)); err != nil {
		return failed("register service "+service.Name, err)
	}
	// The agent skips the sync of an unchanged check, even if the last sync failed
	// (setCheckStateLocked in Consul's agent/local/state.go). The stamp makes it differ.
	stamp := time.Now().Format(time.RFC3339Nano)
	for check, ttl := range ttls {
		status := api.HealthPassing
		if was := known[check.ID()]; was != nil {
			status = was.Status
		}
		reg := &api.AgentCheckRegistration{
			ID: check.ID(), Name: string(check), ServiceID: cluster.ServiceID, Notes: stamp,
			AgentServiceCheck: api.AgentServiceCheck{TTL: ttl.String(), Status: status},
		}
		if err := agent.CheckRegisterOpts(reg, q); err != nil {
			return failed("register check "+string(check), err)
		}
	}
	return nil
}

// Post reports a check's result to the local agent and resets its TTL. A failure releases the locks
// of sessions that are bound to the check, within milliseconds. Post needs no Consul leader. The
// error wraps ErrNotRegistered if the agent does not know the check.
func (c *Checks) Post(ctx context.Context, check cluster.Check, ok bool, output string) error {
	if ok {
		output = passed + output
	}
	return c.post(ctx, check.ID(), ok, output)
}

// passed marks the output of a check that passes. An agent that starts sets a check to failing, but
// keeps its old output (loadChecks in Consul's agent/agent.go).
const passed = "passed: "

func stateOf(check *api.HealthCheck) CheckState {
	ok := check.Status == api.HealthPassing
	output, hasPassed := strings.CutPrefix(check.Output, passed)
	switch {
	case ok:
	case hasPassed, output == "", output == "TTL expired":
		output = cluster.NoResult + " since Consul started on that host"
	case strings.HasPrefix(output, "TTL expired") && strings.Contains(output, "): "+passed):
		output = cluster.NoResult + " from check-runner within the TTL"
	}
	return CheckState{OK: ok, Output: output}
}

// post sets the status of a TTL check. It has no timeout of its own. The agent keeps an abandoned
// post and its connection, so a caller that repeated it would use up http_max_conns_per_client.
func (c *conn) post(ctx context.Context, id string, ok bool, output string) error {
	status := api.HealthCritical
	if ok {
		status = api.HealthPassing
	}
	err := c.api.Agent().UpdateTTLOpts(id, output, status, reading(ctx))
	switch {
	case err == nil:
		return nil
	case isStatus(err, http.StatusNotFound) || strings.Contains(err.Error(), "does not have associated TTL"):
		return fmt.Errorf("post check %s: %w", id, ErrNotRegistered)
	}
	return failed("post check "+id, err)
}

// InSync reports whether Consul's servers and the local agent agree on this node's checks.
// The error wraps ErrUnavailable while Consul has no leader.
//
// An agent that failed to sync a change retries only at its next full sync, after one to two
// minutes (nextFSMState in Consul's agent/ae/ae.go). Register makes it sync at once.
func (c *Checks) InSync(ctx context.Context, node string) (bool, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	onServers, _, err := c.api.Health().Node(node, consistent(ctx))
	if err != nil {
		return false, failed("read the checks of "+node, err)
	}
	known, err := c.api.Agent().ChecksWithFilterOpts("", reading(ctx))
	if err != nil {
		return false, failed("read the agent's checks", err)
	}
	status := map[string]string{}
	for _, check := range onServers {
		status[check.CheckID] = check.Status
	}
	for id, check := range known {
		if status[id] != check.Status {
			return false, nil
		}
	}
	return true, nil
}

// Health returns the checks of all nodes, by node and name: cluster.Checks and cluster.SerfHealth.
func (c *Checks) Health(ctx context.Context) (map[string]map[string]CheckState, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	checks, _, err := c.api.Health().State(api.HealthAny, consistent(ctx))
	if err != nil {
		return nil, failed("read health", err)
	}
	health := map[string]map[string]CheckState{}
	for _, check := range checks {
		name, ours := strings.CutPrefix(check.CheckID, cluster.ServiceID+":")
		if !ours && name != cluster.SerfHealth {
			continue
		}
		if health[check.Node] == nil {
			health[check.Node] = map[string]CheckState{}
		}
		health[check.Node][name] = stateOf(check)
	}
	return health, nil
}
