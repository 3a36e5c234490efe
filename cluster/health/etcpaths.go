package health

import (
	"maps"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// etcPaths compares config: in a node's understudy.yaml with what its handler-runner has read, and
// with the active node's. A node counts as current even if it does not restart a unit.
func (j *judge) etcPaths(n Node) {
	listed, read := n.Report.Vitals.EtcPaths, map[string][]string{}
	for _, s := range n.Report.Config {
		read[s.Path] = s.Units
	}
	if len(listed) > 0 && !maps.EqualFunc(listed, read, sameUnits) {
		j.add(Config, n.Name, Warning, "Restart understudy-handler-runner there; see docs/guides/config.md.",
			"handler-runner on %s has not read the changed config: in understudy.yaml, so a failover can bring back old settings", n.Name).
			addCauses("unread paths")
		return
	}
	active := j.Node(j.active).Report.Vitals.EtcPaths
	for _, path := range limitList(slices.Sorted(maps.Keys(listed))) {
		if units, has := active[path]; has && n.Kind == cluster.Manager && !sameUnits(listed[path], units) {
			j.add(Config, n.Name, Warning, "Make config: the same in understudy.yaml of all managers, and restart understudy-handler-runner.",
				"%s and %s reload or restart different units for %s, so a unit can keep old settings", n.Name, j.active, path).
				addCauses("units of paths")
			return
		}
	}
}

// sameUnits reports whether two lists have the same units, in any order.
func sameUnits(a, b []string) bool {
	return slices.Equal(slices.Sorted(slices.Values(limitList(a))), slices.Sorted(slices.Values(limitList(b))))
}
