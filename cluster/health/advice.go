package health

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// Advice returns the weak points of a cluster's set-up. They raise no alarm.
func Advice(s Snapshot) (advice []Alarm) {
	add := func(remedy, format string, args ...any) {
		advice = append(advice, Alarm{Severity: Info, Text: cluster.OneLine(fmt.Sprintf(format, args...)), Remedy: remedy})
	}
	voters, versions, silent, programs := 0, []string{}, []string{}, map[string]map[string]string{}
	for _, n := range s.Nodes {
		if n.Kind.Votes() {
			voters++
		}
		if !n.Online {
			continue
		}
		r := n.Report
		versions, programs[n.Name] = append(versions, r.Version), r.Programs
		if n.Kind.Votes() && !r.Vitals.At.IsZero() && len(r.Vitals.Channels) == 0 {
			silent = append(silent, n.Name)
		}
		if r.Address.ByCommand == cluster.Yes && s.View.IsUncontested(n.Name) {
			add("Add a witness.", "with address_command and fewer than three voters, no node gets the address if %s dies", n.Name)
		}
		if r.Warning != "" {
			add("See 'understudy cluster nodes get "+n.Name+"'.", "elections avoid %s: %s", n.Name, r.Warning)
		}
		if names := r.Settings.PendingRestart; len(names) > 0 {
			add("Run 'understudy postgres restart'.", "on %s, %s will change only with a restart", n.Name, strings.Join(names, ", "))
		}
		if found := differentSettings(n, s.Node(s.Active())); len(found) > 0 {
			add(`See "Give all managers the same settings" in docs/guides/postgres.md.`,
				"SQL may behave differently after a failover: %s", strings.Join(found, "; "))
		}
		if own, wanted := r.Settings.Rules, s.Node(s.Active()).Report.Settings.Rules; own != "" && wanted != "" && own != wanted {
			add("Compare the two files.", "pg_hba.conf on %s has other rules than on %s, so a failover may lock clients out", n.Name, s.Active())
		}
	}
	witness := slices.IndexFunc(s.Nodes, func(n Node) bool { return n.Kind == cluster.Witness })
	if voters < 3 {
		remedy := "Add a witness."
		if witness >= 0 {
			remedy = "Join a second manager."
		}
		add(remedy, "with %s, the loss of one leaves no majority", cluster.Plural(voters, "voter"))
	} else if witness >= 0 && voters%2 == 0 {
		add("Run 'understudy cluster nodes remove "+s.Nodes[witness].Name+"'.",
			"%d voters survive no more losses than %d, so the witness does not help", voters, voters-1)
	}
	keepsMajority := cluster.HealMode(s.View.Options("").Get("heal")) == cluster.HealMajority
	if voters == 2 && witness < 0 && keepsMajority && slices.ContainsFunc(s.View.Managers(), s.View.MayServeMinority) {
		add("Run 'understudy cluster options set heal=most-recent'.",
			"with two nodes and heal=majority, a former active node that returns can replace all that the other has written meanwhile")
	}
	if s.View.SyncMode() == cluster.Async {
		add("Run 'understudy cluster options set sync_mode=available'.", "replication is asynchronous, so a failover loses the last commits")
	}
	if vitals := s.Node(s.Active()).Report.Vitals; !vitals.At.IsZero() && !vitals.Backups.Configured {
		add("Set backup: in understudy.yaml.", "there are no backups, and a mistake reaches all nodes at once")
	}
	if len(silent) > 0 {
		add("Set alerts: in understudy.yaml.", "nobody gets alerts from %s", strings.Join(silent, ", "))
	}
	if slices.Sort(versions); len(slices.Compact(slices.Clone(versions))) > 1 {
		add("Finish the upgrade.", "the nodes run different versions: %s", strings.Join(slices.Compact(versions), ", "))
	}
	for _, difference := range cluster.DifferentPrograms(programs) {
		add("Install the same version on all nodes.", "%s", difference)
	}
	return advice
}

// differentSettings describes the settings in which a node differs from the active node. A node of
// a former version reports none, and neither does one without a running PostgreSQL.
func differentSettings(n, active Node) (found []string) {
	own, wanted := n.Report.Settings.Compared, active.Report.Settings.Compared
	for _, name := range slices.Sorted(maps.Keys(own)) {
		if value, ok := wanted[name]; ok && normalize(own[name]) != normalize(value) {
			found = append(found, fmt.Sprintf("%s is '%s' on %s, but '%s' on %s",
				name, own[name], n.Name, value, active.Name))
		}
	}
	return found
}

// utcNames matches the names under which hosts commonly have UTC.
var utcNames = regexp.MustCompile(`^(etc/)?(utc|uct|gmt|universal|zulu)$`)

// normalize removes the common differences in the spelling of a setting's value.
func normalize(value string) string {
	return utcNames.ReplaceAllString(strings.ToLower(strings.ReplaceAll(value, " ", "")), "utc")
}
