package monitor

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestAServerWithoutAMemberIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		view := cluster.View{Nodes: map[string]cluster.Node{
			"a": {Name: "a", Address: "10.0.0.1", Kind: cluster.Manager},
			"w": {Name: "w", Address: "10.0.0.2", Kind: cluster.Witness},
			"r": {Name: "r", Address: "10.0.0.3", Kind: cluster.Runner}, // it has the removed node's address
		}}
		var v vitals
		removedAt := time.Now().Add(61 * time.Second)
		go v.watchServers(t.Context(), func() cluster.View { return view }, func(context.Context) ([]string, error) {
			if time.Now().After(removedAt) {
				return []string{"10.0.0.1", "10.0.0.2"}, nil
			}
			return []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}, nil
		})
		for _, step := range []struct {
			after time.Duration
			want  []string
		}{{37 * time.Second, nil}, {20 * time.Second, []string{"10.0.0.3"}}, {8 * time.Second, nil}} {
			time.Sleep(step.after)
			if got := *v.strayServers.Load(); !slices.Equal(got, step.want) {
				t.Errorf("after another %s: got %q, want %q", step.after, got, step.want)
			}
		}
	})
}

// A monitor that starts while Consul has no leader knows the servers, but no members yet.
func TestNoServerIsAStrayWithoutAView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var v vitals
		go v.watchServers(t.Context(), func() cluster.View { return cluster.View{} },
			func(context.Context) ([]string, error) { return []string{"10.0.0.1"}, nil })
		time.Sleep(2 * strayAfter)
		if got := v.strayServers.Load(); got != nil && len(*got) > 0 {
			t.Errorf("got %q", *got)
		}
	})
}

func TestAServerThatStaysBehindIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		steps := []struct {
			name          string
			leader, local uint64
			err           error
			want          bool
		}{
			{"the first look", 10, 9, nil, false},
			{"each look meets a change on its way", 12, 11, nil, false},
			{"it has not stored that change", 12, 11, nil, true},
			{"no answer ends nothing", 0, 0, context.DeadlineExceeded, true},
			{"it has caught up", 12, 12, nil, false},
			{"an older state on all servers", 5, 5, nil, false},
		}
		var v vitals
		began := time.Now()
		go v.watchRaftLog(t.Context(), func(context.Context) (uint64, uint64, error) {
			step := steps[time.Since(began)/measureEvery-1]
			return step.leader, step.local, step.err
		})
		for _, step := range steps {
			time.Sleep(measureEvery)
			synctest.Wait()
			if got := v.raftBehind.Load(); got != step.want {
				t.Errorf("%s: got %v", step.name, got)
			}
		}
	})
}
