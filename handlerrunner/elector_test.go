package handlerrunner

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
)

// One heal has waited in vain for a minority. The next one must wait again.
func TestEachHealWaitsForAMinority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := &elector{}
		waits := func(epoch cluster.Epoch) bool {
			view := cluster.View{Sync: cluster.SyncSet{Epoch: epoch}}
			return len(e.dropOverdueMinorities(view, []election.Answer{{Node: "c", Serving: true}})) > 0
		}
		first := waits(1)
		time.Sleep(2 * minorityTimeout)
		if overdue, second := !waits(1), waits(2); !first || !overdue || !second {
			t.Errorf("the first waits: %v, it ends: %v, the second waits: %v", first, overdue, second)
		}
	})
}
