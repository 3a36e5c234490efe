package backups

import (
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// DescribeRunningUnit names a unit that a node has not stopped yet, or returns "". It skips the
// states in which handler-runner does not stop all units, because that wait might never end. So
// might the wait for a node that cannot learn of the restore.
func DescribeRunningUnit(r cluster.Report) string {
	unaware := r.State != cluster.Active && (r.ConsulOutdated || !r.Vitals.At.IsZero() && !r.Vitals.HasConsul)
	if unaware || !slices.Contains([]cluster.State{cluster.Active, cluster.Standby, cluster.Fenced, cluster.RunnerState}, r.State) {
		return ""
	}
	for _, u := range r.Services {
		if u.Running != cluster.No {
			return "has not stopped " + u.Name + " yet"
		}
	}
	return ""
}
