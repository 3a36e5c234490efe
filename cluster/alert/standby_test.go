package alert

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

// After a failover, the remaining standby needs a moment to follow the new active node.
func TestAStandbyThatFollowsSoonRaisesNoAlarm(t *testing.T) {
	for _, mode := range []string{"strict", "async"} {
		w := newWorld()
		third := health.Node{Node: cluster.Node{Name: "c", Kind: cluster.Manager}, Online: true}
		w.change = func(s *health.Snapshot) {
			third.Report = cluster.Report{State: cluster.Standby, Streaming: w.broken != "c",
				Files: cluster.FilesReport{At: w.now, Complete: cluster.Yes}, Vitals: cluster.Vitals{At: w.now, HasConsul: true}}
			s.Nodes, s.View.Nodes["c"] = append(s.Nodes, third), third.Node
			s.View.Info.Options = cluster.Options{"sync_mode": mode}
		}
		w.offline, w.broken, w.active, w.epoch = "a", "c", "b", 2
		expect(t, w.run(time.Second))
		w.broken = ""
		expect(t, w.run(time.Minute), "Failover+StandbyOffline")
		w.broken = "c"
		expect(t, w.run(10*time.Second), RaiseAlarm)
	}
}
