package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Outdated returns the alarm that a node has seen a newer state than Consul has, if one has. It
// takes the nodes' own word, because View is then wrong about who is active.
func (s Snapshot) Outdated() (Alarm, bool) {
	ahead := slices.DeleteFunc(slices.Clone(s.Nodes), func(n Node) bool { return !n.Report.ConsulOutdated })
	if len(ahead) == 0 {
		return Alarm{}, false
	}
	n := slices.MinFunc(ahead, newestFirst)
	a := Alarm{Kind: Outdated, Node: n.Name, Severity: Critical, Remedy: s.outdatedRemedy(n) + " " + cluster.OutdatedHint + ".",
		Text: fmt.Sprintf("%s has seen a newer state (epoch %d) than Consul has", n.Name, n.Report.Epoch)}
	switch serving := s.Serving(); {
	case s.HasTwoHistories():
		a.Text = fmt.Sprintf("the managers have different histories of epoch %d, so no failover can happen", s.newestManagers()[0].Report.Epoch)
	case !n.Kind.HasDatabase():
		a.Text += ", so the database may lack acknowledged commits"
	case serving != "" && serving != n.Name:
		a.Text += fmt.Sprintf(", so it may have commits that %s lacks, and no failover can happen", serving)
	default:
		a.Text += ", so no failover can happen"
	}
	return a, true
}

// HasTwoHistories reports whether managers have seen different elections for the newest epoch.
// Reverted voters have then repeated it. Consul may have the state of either side.
func (s Snapshot) HasTwoHistories() bool {
	managers := s.newestManagers()
	return slices.ContainsFunc(managers, func(m Node) bool {
		x, y := managers[0].Report, m.Report // the former version reports no time
		return x.Elected != y.Elected || !x.ElectedAt.IsZero() && !y.ElectedAt.IsZero() && !x.ElectedAt.Equal(y.ElectedAt)
	})
}

// newestManagers returns the managers that have seen the highest epoch.
func (s Snapshot) newestManagers() []Node {
	managers := slices.DeleteFunc(slices.Clone(s.Nodes), func(n Node) bool { return !n.Kind.HasDatabase() || n.Report.Elected == "" })
	var highest cluster.Epoch
	for _, n := range managers {
		highest = max(highest, n.Report.Epoch)
	}
	return slices.DeleteFunc(managers, func(n Node) bool { return n.Report.Epoch < highest })
}

// describeElections says which election each of the nodes has seen last.
func describeElections(nodes []Node) string {
	var parts []string
	for _, n := range nodes {
		text := fmt.Sprintf("%s saw %s elected", n.Name, n.Report.Elected)
		if at := n.Report.ElectedAt; !at.IsZero() {
			text += " at " + at.UTC().Format(time.DateTime) + " UTC"
		}
		parts = append(parts, text)
	}
	return strings.Join(parts, "; ")
}

// newestFirst orders nodes by how likely they are to have the latest commits.
func newestFirst(x, y Node) int {
	first := func(is func(Node) bool) int { return cmp.Compare(cluster.TriOf(is(y)), cluster.TriOf(is(x))) }
	return cmp.Or(
		first(func(n Node) bool { return n.Kind.HasDatabase() }),
		cmp.Compare(y.Report.Epoch, x.Report.Epoch),
		first(func(n Node) bool { return n.Report.Elected == n.Name }),
		cmp.Compare(y.Report.Position.Timeline, x.Report.Position.Timeline),
		cmp.Compare(y.Report.Position.LSN, x.Report.Position.LSN))
}

// outdatedRemedy says how to continue, if possible with the database of n. A manager that is
// offline may have more than n, so it comes first.
func (s Snapshot) outdatedRemedy(n Node) string {
	if i := slices.IndexFunc(s.Nodes, func(m Node) bool { return m.Kind.HasDatabase() && !m.Online }); i >= 0 {
		return fmt.Sprintf("Start %s, which may have the latest commits. Then run 'understudy cluster status'.", s.Nodes[i].Name)
	}
	otherWinner := slices.ContainsFunc(s.newestManagers(), func(m Node) bool { return m.Report.Elected != n.Report.Elected })
	switch serving, elected := s.Serving(), s.View.Elected; {
	case !n.Kind.HasDatabase():
		return "No manager has that state."
	// A reverted node that repeats its epoch has the same fencing token, so its former standby
	// streams from it at once.
	case n.Name != elected.Node && n.Report.Elected == elected.Node && n.Report.Epoch == elected.Epoch && !otherWinner:
		return mixedAdvice(serving, n)
	case s.HasTwoHistories() && !otherWinner:
		others := slices.DeleteFunc(s.newestManagers(), func(m Node) bool { return m.Name == m.Report.Elected })
		return mixedAdvice(serving, slices.MinFunc(others, func(x, y Node) int { return x.Report.ElectedAt.Compare(y.Report.ElectedAt) }))
	case s.HasTwoHistories():
		return fmt.Sprintf("Choose a manager that was not reverted; understudy cannot tell: %s. "+
			"Keep clients away, and run pg_dump on each side. %s",
			describeElections(s.newestManagers()), forceAdvice(serving, "NAME"))
	case serving != "" && serving != n.Name:
		return fmt.Sprintf("Keep clients away from %s, and run pg_dump there. %s", serving, forceAdvice(serving, n.Name))
	default:
		return forceAdvice(serving, n.Name)
	}
}

// mixedAdvice is for the former standby of a node that was elected twice in one epoch.
func mixedAdvice(serving string, standby Node) string {
	return fmt.Sprintf("Do not promote %s: its WAL may be mixed with that of %s. Run pg_dump on %[1]s. %[3]s",
		standby.Name, standby.Report.Elected, forceAdvice(serving, standby.Report.Elected))
}

// forceAdvice says how to promote target. That fails while a node serves, even if it is target.
func forceAdvice(serving, target string) string {
	command := fmt.Sprintf("'understudy cluster set-active --allow-data-loss %s'.", target)
	if serving == "" {
		return "Run " + command
	}
	return fmt.Sprintf("Restart PostgreSQL on %s with systemctl. Then run %s", serving, command)
}
