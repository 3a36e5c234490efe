package health

import (
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// Without an active node, the alarm leads to a promotion by hand. That would be wrong on a standby
// that is only cut off.
func TestWaitingLoginsWithoutAnActiveNode(t *testing.T) {
	for cutOff, want := range map[string]bool{"": true, "it reaches no other voter": false} {
		standby := Node{Node: cluster.Node{Name: "b", Kind: cluster.Manager}, Online: true, Report: cluster.Report{LoginsWait: true}}
		alarms := Alarms(Snapshot{CutOff: cutOff, Nodes: []Node{standby}})
		if got := slices.ContainsFunc(alarms, func(a Alarm) bool { return a.Kind == Logins }); got != want {
			t.Errorf("cut off %q: got %v", cutOff, alarms)
		}
	}
}
