package handlerrunner

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// The driver decides from an observation. An election can take a promise before the driver acts,
// and the simulator rarely hits that moment.
func TestFollowRespectsAPromiseMadeAfterTheObservation(t *testing.T) {
	o := cluster.Observation{Promise: 1, Running: cluster.No}
	o.View.Leader.Epoch, o.View.Leader.Ready = 1, true
	for promise, want := range map[cluster.Epoch]bool{1: true, 2: false} {
		f := follower{state: &stateStore{}}
		f.state.set(func(s *nodeState) { s.Promise = promise })
		if may, err := f.prepare(t.Context(), o); err != nil || may != want {
			t.Errorf("with a promise for epoch %d, following epoch 1 is %t, %v", promise, may, err)
		}
	}
}
