package handlerrunner

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// stopTime is how long each of the dependentUnits takes to stop.
const stopTime = 100 * time.Millisecond

// dependentUnits has units with dependencies. The stop of a unit queues a job for each of its
// parts, and does not wait for those.
type dependentUnits struct {
	Units
	after, parts map[string][]string
	jobEnds      map[string]time.Time

	mu      sync.Mutex
	stopped map[string]time.Time
}

func (u *dependentUnits) Dependencies(_ context.Context, unit string) (after, parts []string, err error) {
	return u.after[unit], u.parts[unit], nil
}

func (u *dependentUnits) Observe(_ context.Context, unit string) (UnitState, error) {
	return UnitState{Running: cluster.Yes, Busy: time.Now().Before(u.jobEnds[unit])}, nil
}

func (u *dependentUnits) Stop(ctx context.Context, unit string) error {
	err := wait.Sleep(ctx, stopTime)
	u.mu.Lock()
	defer u.mu.Unlock()
	u.stopped[unit] = time.Now()
	return err
}

func (u *dependentUnits) handOver(leader ...string) *handOver {
	u.stopped = map[string]time.Time{}
	o := &Options{Units: u, LeaderUnits: leader, Log: slog.New(slog.DiscardHandler)}
	return &handOver{Options: o, units: newAppUnits(o, nil)}
}

// turns returns when each unit has stopped, in multiples of stopTime.
func (u *dependentUnits) turns(began time.Time) map[string]int {
	turns := map[string]int{}
	for unit, at := range u.stopped {
		turns[unit] = int(at.Sub(began) / stopTime)
	}
	return turns
}

// inEachHandOver runs a test for an ordinary hand-over, and for one before a shutdown.
func inEachHandOver(t *testing.T, test func(*testing.T, request)) {
	t.Run("ordinary", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) { test(t, request{}) })
	})
	t.Run("shutdown", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) { test(t, request{stoppedBy: time.Now().Add(3 * time.Second)}) })
	})
}

func TestHandOverStopsUnitsInSystemdsOrder(t *testing.T) {
	for name, c := range map[string]struct {
		after map[string][]string
		want  map[string]int
	}{
		"one pair": {map[string][]string{"worker": {"network.target", "store.service"}}, map[string]int{"worker": 1, "mail": 1, "store": 2}},
		"a chain":  {map[string][]string{"mail": {"store.service"}, "store": {"worker.service"}}, map[string]int{"mail": 1, "store": 2, "worker": 3}},
		"a cycle": {map[string][]string{"store": {"worker.service"}, "worker": {"mail.service"}, "mail": {"store.service"}},
			map[string]int{"store": 1, "worker": 2, "mail": 3}},
	} {
		t.Run(name, func(t *testing.T) {
			inEachHandOver(t, func(t *testing.T, r request) {
				systemd, began := &dependentUnits{after: c.after}, time.Now()
				err := systemd.handOver("store", "worker", "mail").stopLeaderUnits(t.Context(), r)
				if got := systemd.turns(began); err != nil || !maps.Equal(got, c.want) {
					t.Errorf("got %v, %v, want %v", got, err, c.want)
				}
			})
		})
	}
}

func TestHandOverWaitsForThePartsOfAUnit(t *testing.T) {
	inEachHandOver(t, func(t *testing.T, r request) {
		ends := time.Now().Add(5 * stopTime)
		systemd := &dependentUnits{
			parts:   map[string][]string{"suite": {"mail.target"}, "mail.target": {"suite", "smtp.service"}},
			jobEnds: map[string]time.Time{"smtp.service": ends},
		}
		if err := systemd.handOver("suite").stopLeaderUnits(t.Context(), r); err != nil || time.Since(ends).Abs() >= stopTime || time.Now().Before(ends) {
			t.Errorf("got %v, %s after the part has stopped", err, time.Since(ends))
		}
	})
}

func TestAShutdownLeavesASlowPartToSystemd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := request{stoppedBy: time.Now().Add(3 * time.Second)}
		systemd := &dependentUnits{parts: map[string][]string{"suite": {"smtp"}}, jobEnds: map[string]time.Time{"smtp": time.Now().Add(time.Hour)}}
		if err := systemd.handOver("suite").stopLeaderUnits(t.Context(), r); err != nil || !time.Now().Equal(r.stoppedBy) {
			t.Errorf("got %v, %s after the limit", err, time.Since(r.stoppedBy))
		}
	})
}

func TestAFenceWaitsForNoDependency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		systemd := &dependentUnits{
			after: map[string][]string{"worker": {"store.service"}}, parts: map[string][]string{"store": {"smtp"}},
			jobEnds: map[string]time.Time{"smtp": began.Add(time.Hour)},
		}
		h := systemd.handOver("store", "worker")
		if err := h.units.stop(t.Context(), h.LeaderUnits); err != nil || time.Since(began) != stopTime {
			t.Errorf("got %v after %s", err, time.Since(began))
		}
	})
}

// systemd gives a service After= on its socket. A client would start it again while that listens.
// With Requires=, the socket takes the service with it, so it must wait for the service's users.
func TestASocketStopsJustBeforeItsService(t *testing.T) {
	units := []string{"worker", "store", "store.socket", "unrelated"}
	got := stopsFirst(units, [][]string{{"store.socket", "store.service"}, {"store.socket"}, nil, nil})
	if want := "[[] [0 2] [0] []]"; fmt.Sprint(got) != want {
		t.Errorf("these stop first: %v, want %s", got, want)
	}
}
