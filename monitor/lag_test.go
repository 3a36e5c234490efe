package monitor

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestLagInSeconds(t *testing.T) {
	var clock lagClock
	for _, c := range []struct {
		second          int64
		active, standby wal.LSN
		want            time.Duration
	}{
		{0, 100, 100, 0},
		{3600, 100, 100, 0}, // an idle database has no lag
		{3602, 200, 100, 0},
		{3604, 300, 100, 2 * time.Second},
		{3610, 300, 250, 6 * time.Second},
		{3612, 300, 300, 0},
		{3614, 150, 100, 0}, // another history has won
	} {
		a, b := cluster.Node{Name: "a", Kind: cluster.Manager}, cluster.Node{Name: "b", Kind: cluster.Manager}
		got := clock.observe(health.Snapshot{
			At:   time.Unix(c.second, 0),
			View: cluster.View{Nodes: map[string]cluster.Node{"a": a}, Leader: cluster.Leader{Node: "a", Held: true, Ready: true}},
			Nodes: []health.Node{
				{Node: a, Report: cluster.Report{Position: wal.Position{LSN: c.active}}},
				{Node: b, Report: cluster.Report{Position: wal.Position{LSN: c.standby}, Streaming: true, LagBytes: new(int64(0))}},
			},
		})
		if got["b"] != c.want {
			t.Errorf("%+v: got %s", c, got["b"])
		}
	}
}
