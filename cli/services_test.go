package cli

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestUnitsRun(t *testing.T) {
	for _, c := range []struct {
		running cluster.Tri
		check   cluster.AppStatus
		want    bool
	}{
		{cluster.Yes, cluster.AppStarting, true},
		{cluster.Yes, cluster.AppStopped, false},
		{cluster.No, cluster.AppStarting, false},
	} {
		r := cluster.Report{Services: []cluster.Unit{{Running: c.running}, {Leader: true}}, Checks: cluster.AppChecks{{Status: c.check}}}
		if got := unitsRun(r); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}
