package cluster

import "time"

// Check names one TTL check in the local Consul agent.
type Check string

// SerfHealth is Consul's built-in check that an agent is alive.
const SerfHealth = "serfHealth"

// NoResult begins the output of a check that fails only because check-runner has not posted it.
const NoResult = "no result"

// The checks of a node, in addition to Consul's serfHealth.
const (
	CheckPort      Check = "postgres-port"   // PostgreSQL accepts connections
	CheckAnswer    Check = "postgres-answer" // it answers an empty select
	CheckRole      Check = "postgres-role"   // it is the primary, or follows the active node
	CheckStorage   Check = "storage"         // the database's disk is writable and has space
	CheckServices  Check = "services"        // the units of this node's role run and pass their checks
	CheckFiles     Check = "files"           // folders in sync
	CheckHeartbeat Check = "heartbeat"       // check-runner is running
)

// knownChecks says how long a result of each check is valid, and which members have the check.
// A TTL must be well above rpc_hold_timeout; registry/agent.go says why.
var knownChecks = map[Check]struct {
	ttl          time.Duration
	managersOnly bool // otherwise runners have it too
}{
	CheckPort:      {ttl: 5 * time.Second, managersOnly: true},
	CheckAnswer:    {ttl: 5 * time.Second, managersOnly: true},
	CheckRole:      {ttl: 5 * time.Second, managersOnly: true},
	CheckStorage:   {ttl: 10 * time.Second, managersOnly: true},
	CheckServices:  {ttl: 5 * time.Second},
	CheckFiles:     {ttl: 10 * time.Second},
	CheckHeartbeat: {ttl: 35 * time.Second},
}

// Checks returns every check with its TTL, before check_ttl_multiplier is applied.
func Checks() map[Check]time.Duration {
	ttls := map[Check]time.Duration{}
	for c, known := range knownChecks {
		ttls[c] = known.ttl
	}
	return ttls
}

// TTL returns how long a result of the check is valid, before check_ttl_multiplier is applied.
func (c Check) TTL() time.Duration { return knownChecks[c].ttl }

// RunsOn reports whether a kind of member has the check. A witness has only SerfHealth.
func (c Check) RunsOn(k Kind) bool {
	return c == SerfHealth || k == Manager || k == Runner && !knownChecks[c].managersOnly
}

// SessionChecks returns the checks that the leader lock's session is bound to. If one of them
// fails, Consul frees the lock at once. The others are left out on purpose:
//   - The role check fails on every standby just when one of them must take the lock.
//   - serfHealth depends on gossip, which flaps.
//   - Failing services or files cause a hand-over instead, and only to a standby in better shape.
//   - The heartbeat only shows that check-runner runs.
//
// A node that fails one of these checks must also lose elections, because it cannot take the lock.
// packaging/build-consul names these checks too.
func SessionChecks() []Check { return []Check{CheckPort, CheckAnswer, CheckStorage} }

// ServiceID is the ID of the Consul service that the checks belong to.
const ServiceID = "understudy"

// ID returns the check's ID in the Consul agent.
func (c Check) ID() string { return ServiceID + ":" + string(c) }
