// Package health judges a cluster from one snapshot: how safe the data is, and what is wrong.
// Alerts, metrics, the dashboard, "cluster check" and "doctor" all use this one judgment.
package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Snapshot is the cluster as one node sees it at one moment.
type Snapshot struct {
	At    time.Time
	Self  string
	View  cluster.View
	Nodes []Node // sorted by name

	// If one of these is set, View is the last one that Self has seen.
	CutOff   string // why Self is cut off from the majority
	NoConsul string // why Self cannot use Consul
}

// Node is a member, with what it and Consul report about it.
type Node struct {
	cluster.Node
	Online     bool
	WrongKey   bool              // it is not Online, because its host has another key than the registered one
	Report     cluster.Report    // empty unless Online
	Failing    map[string]string // the output of its failing checks in Consul
	ClockAhead time.Duration     // of Self's clock, at least; negative if it is behind
}

// Failure returns the output of a failing check. A check that only lacks a result does not count.
func (n Node) Failure(check cluster.Check) (output string, fails bool) {
	output, fails = n.Failing[string(check)]
	return output, fails && !strings.HasPrefix(output, cluster.NoResult)
}

// lacksResults reports whether check-runner has stopped posting a check.
func (n Node) lacksResults() bool {
	for _, output := range n.Failing {
		if strings.HasPrefix(output, cluster.NoResult) {
			return true
		}
	}
	return false
}

// Node returns a member, or the zero Node.
func (s Snapshot) Node(name string) Node {
	if i := slices.IndexFunc(s.Nodes, func(n Node) bool { return n.Name == name }); i >= 0 {
		return s.Nodes[i]
	}
	return Node{}
}

// IsStale reports whether View may be out of date.
func (s Snapshot) IsStale() bool { return s.CutOff != "" || s.NoConsul != "" }

// Active returns the name of the node that accepts writes, or "". It relies on the nodes' reports
// without Consul, and in a paused cluster, where the active node needs no lock.
func (s Snapshot) Active() string {
	if n, ok := s.View.Active(); ok && !s.IsStale() {
		return n.Name
	}
	if s.IsStale() || s.View.Paused() {
		return s.Serving()
	}
	return ""
}

// Serving returns a node that says that it accepts writes, whatever Consul says, or "".
func (s Snapshot) Serving() string {
	for _, n := range s.Nodes {
		if n.Kind.HasDatabase() && n.Report.Mode != cluster.Closed {
			return n.Name
		}
	}
	return ""
}

// ServingMinority returns the node that accepts writes in the partition of Self, which is cut off,
// or "". Self counts in any mode, because a paused primary stays open. In a heal, Self can reach
// the majority's active node before its own verdict changes; that node does not count.
func (s Snapshot) ServingMinority() string {
	for _, n := range s.Nodes {
		if mode := n.Report.Mode; n.Kind.HasDatabase() && (mode == cluster.AtRiskMode || mode != cluster.Closed && n.Name == s.Self) {
			return n.Name
		}
	}
	return ""
}

// Standbys returns the names of the standbys that stream.
func (s Snapshot) Standbys() (names []string) {
	for _, n := range s.Nodes {
		if n.Kind.HasDatabase() && n.Report.Role() == cluster.RoleStandby {
			names = append(names, n.Name)
		}
	}
	return names
}

// receivers returns how many nodes get a primary's commits. Besides the standbys, those are rebuilt
// servers that are not consistent yet. They admit no session, so only the primary sees them stream.
func (s Snapshot) receivers(primary Node) int {
	count := len(s.Standbys())
	for _, n := range s.Nodes {
		if n.Kind.HasDatabase() && n.Report.State == cluster.Rejoining && slices.Contains(primary.Report.Downstream, n.Name) {
			count++
		}
	}
	return count
}

// lacksStandbys reports whether commits on a node wait until more standbys stream. PostgreSQL's
// quorum says how many they need. The sync key may have a lower k, but is known without a report.
func (s Snapshot) lacksStandbys(n Node) bool {
	return s.View.SyncMode() == cluster.Strict && s.receivers(n) < max(n.Report.Quorum.K, s.View.Sync.K)
}

// Copies returns how many nodes hold every acknowledged commit.
func (s Snapshot) Copies() int {
	if s.CutOff != "" {
		return 1
	}
	return 1 + s.remaining().K
}

// remaining returns the sync set without its removed nodes. It names them until the other standbys
// have caught up, and each of them may have confirmed a commit.
func (s Snapshot) remaining() cluster.SyncSet {
	set := s.View.Sync
	set.Members = slices.DeleteFunc(slices.Clone(set.Members), func(name string) bool {
		_, removed := s.View.Removed[name]
		_, member := s.View.Nodes[name]
		return removed && !member
	})
	set.K = max(0, set.K-(len(s.View.Sync.Members)-len(set.Members)))
	return set
}

// Undecided returns why elections have no winner, or "".
func (s Snapshot) Undecided() string {
	for _, n := range s.Nodes {
		if n.Kind.HasDatabase() && n.Report.Undecided != "" && s.Active() == "" {
			return cluster.OneLine(n.Report.Undecided)
		}
	}
	return ""
}

// Reason returns why the elected node has won, or why elections have no winner. It adds what keeps
// a winner from opening: failed promotions, or the wait for a standby in sync_mode strict. While no
// node is active, it also names the managers that hold no election, and so report no outcome.
func (s Snapshot) Reason() string {
	winner := s.Node(s.View.Elected.Node)
	reason := s.View.Elected.Reason
	promoting := s.Active() == "" && winner.Report.State == cluster.Promoting
	if promoting && s.lacksStandbys(winner) {
		reason += "; with sync_mode=strict, " + winner.Name + " waits for a standby before it opens"
	}
	for _, n := range s.Nodes {
		r := n.Report
		if !n.Kind.HasDatabase() || s.Active() != "" {
			continue
		}
		if r.PromotionError != "" {
			reason += "; the last promotion of " + n.Name + " has failed: " + cluster.OneLine(r.PromotionError)
		}
		if r.State == cluster.Rejoining || r.State == cluster.Failed || r.State == cluster.Fenced {
			reason += "; " + n.Name + " cannot be elected in the state " + string(r.State)
			if r.Settings.Problem != "" {
				reason += ": " + cluster.OneLine(r.Settings.Problem)
			}
		}
	}
	return cmp.Or(s.Undecided(), reason)
}

// Safety says in one sentence how safe acknowledged commits are, and whether new ones wait.
func (s Snapshot) Safety() string {
	if active := s.Active(); active != "" && s.CutOff == "" && s.lacksStandbys(s.Node(active)) {
		return s.safetyOfAcknowledged() + "; NEW COMMITS WAIT, because too few standbys stream for sync_mode=strict"
	}
	return s.safetyOfAcknowledged()
}

func (s Snapshot) safetyOfAcknowledged() string {
	alarm, outdated := s.Outdated()
	settings := s.Node(s.Active()).Report.Settings
	switch set := s.remaining(); {
	case s.CutOff != "":
		return "AT RISK: this partition is cut off from the majority, and writes here may be lost if the majority also accepts writes: " + s.CutOff
	case outdated:
		return "AT RISK: " + alarm.Text
	case s.Undecided() != "":
		return "no node is elected until one is known to have every acknowledged commit and can be active"
	case set.K > 0 && (settings.FalseStandby != "" || settings.AsyncCommits != ""):
		return "AT RISK: some commits on " + set.Active + " do not wait for a standby, so a failover can lose them"
	case set.K == 0 && s.View.SyncMode() == cluster.Async:
		return "AT RISK: with sync_mode=async, a failover can lose the last commits"
	case set.K > 0 && settings.Unlogged != "" && !s.View.Options("").Bool("allow_unlogged"):
		return "AT RISK: an UNLOGGED table has rows on " + set.Active + " alone, so a failover can lose them"
	case set.K > 0:
		return fmt.Sprintf("every acknowledged commit is on %s and on %d of %v", set.Active, set.K, set.Members)
	case s.View.Sync.K > 0:
		return "AT RISK: a standby was removed, so some acknowledged commits may be on " + set.Active +
			" alone until another has caught up"
	default:
		return fmt.Sprintf("AT RISK: acknowledged commits are on %s alone, and no other node is promoted automatically", cmp.Or(set.Active, "-"))
	}
}

// Lag returns how many bytes of the active node's WAL a standby has not replayed, if that is known.
func (s Snapshot) Lag(n Node) (bytes int64, known bool) {
	if !n.Report.Streaming || n.Report.LagBytes == nil {
		return 0, false
	}
	bytes = *n.Report.LagBytes
	if end, has := s.Node(s.Active()).Report.Position.LSN, n.Report.Position.LSN; end > has {
		bytes = max(bytes, int64(end-has))
	}
	return bytes, true
}

// FilesLag returns what a node lacks. The active node also knows that of a node that is offline.
func (s Snapshot) FilesLag(n Node) cluster.FilesLag {
	if lag := s.Node(s.Active()).Report.Files.Peers[n.Name]; lag.Changes > n.Report.Files.Lacks.Changes {
		return lag
	}
	return n.Report.Files.Lacks
}
