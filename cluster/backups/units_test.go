package backups

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestRestoreWaitsForEveryUnit(t *testing.T) {
	withConsul, withoutConsul := cluster.Vitals{At: noon, HasConsul: true}, cluster.Vitals{At: noon}
	for name, c := range map[string]struct {
		report  cluster.Report
		running cluster.Tri
		waits   bool
	}{
		"it runs":                   {cluster.Report{State: cluster.Active}, cluster.Yes, true},
		"it is starting":            {cluster.Report{State: cluster.Active}, cluster.Unknown, true},
		"it has stopped":            {cluster.Report{State: cluster.Active}, cluster.No, false},
		"a standby, not streaming":  {cluster.Report{State: cluster.Standby}, cluster.Yes, true},
		"fenced":                    {cluster.Report{State: cluster.Fenced}, cluster.Yes, true},
		"a runner":                  {cluster.Report{State: cluster.RunnerState}, cluster.Yes, true},
		"failed, so an old report":  {cluster.Report{State: cluster.Failed}, cluster.Yes, false},
		"paused":                    {cluster.Report{State: cluster.Paused}, cluster.Unknown, false},
		"a standby with Consul":     {cluster.Report{State: cluster.Standby, Vitals: withConsul}, cluster.Yes, true},
		"a standby without Consul":  {cluster.Report{State: cluster.Standby, Vitals: withoutConsul}, cluster.Yes, false},
		"a standby, outdated state": {cluster.Report{State: cluster.Standby, ConsulOutdated: true}, cluster.Yes, false},
		"active without Consul":     {cluster.Report{State: cluster.Active, Vitals: withoutConsul}, cluster.Yes, true},
	} {
		c.report.Services = []cluster.Unit{{Name: "web", Running: c.running}}
		if got := DescribeRunningUnit(c.report); (got != "") != c.waits {
			t.Errorf("%s: got %q", name, got)
		}
	}
}
