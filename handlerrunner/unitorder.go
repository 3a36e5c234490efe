package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// partsPoll is how often a hand-over asks whether a part of a unit has stopped.
const partsPoll = 50 * time.Millisecond

// stopInOrder calls stop for each unit, as soon as the units that are After= it have stopped or
// failed to. systemd orders only jobs that are queued together, and each stop queues its own.
func (u *appUnits) stopInOrder(ctx context.Context, units []string, stop func(context.Context, string) error) error {
	first := stopsFirst(units, u.after(ctx, units))
	errs := make([]error, len(units))
	stops := make([]sync.WaitGroup, len(units))
	for i := range stops {
		stops[i].Add(1)
	}
	var all sync.WaitGroup
	for i, unit := range units {
		all.Go(func() {
			defer stops[i].Done()
			for _, other := range first[i] {
				stops[other].Wait()
			}
			errs[i] = stop(ctx, unit)
		})
	}
	all.Wait()
	return errors.Join(errs...)
}

// after returns After= of each unit. It is empty for a unit that cannot be read.
func (u *appUnits) after(ctx context.Context, units []string) [][]string {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	after := make([][]string, len(units))
	for i, unit := range units {
		var err error
		if after[i], _, err = u.Units.Dependencies(ctx, unit); err != nil {
			u.Log.Warn("stopping a unit without regard to its After=", "unit", unit, "error", err)
		}
	}
	return after
}

// stopsFirst returns, for each unit, the indexes of the units that must stop before it. It ignores
// an After= that would close a cycle.
//
// A service is After= its socket, path or timer, but that would start it again. So such a trigger
// stops just before its service, and after the units that use the service.
func stopsFirst(units []string, after [][]string) [][]int {
	first := make([][]int, len(units))
	var waitsFor func(a, b int) bool
	waitsFor = func(a, b int) bool {
		return a == b || slices.ContainsFunc(first[a], func(c int) bool { return waitsFor(c, b) })
	}
	order := func(earlier, later int) {
		if !waitsFor(earlier, later) && !slices.Contains(first[later], earlier) {
			first[later] = append(first[later], earlier)
		}
	}
	var triggered []struct{ trigger, service int }
	for user := range units {
		for i, unit := range units {
			switch {
			case !slices.Contains(after[user], cluster.UnitName(unit)):
			case isTrigger(unit) && !isTrigger(units[user]):
				triggered = append(triggered, struct{ trigger, service int }{i, user})
			default:
				order(user, i)
			}
		}
	}
	for _, t := range triggered {
		for _, user := range first[t.service] {
			order(user, t.trigger)
		}
	}
	for _, t := range triggered {
		order(t.trigger, t.service)
	}
	return first
}

func isTrigger(unit string) bool {
	return slices.Contains([]string{".socket", ".path", ".timer"}, path.Ext(unit))
}

// waitForParts waits for the units that stop with the stopped units, and for their parts. systemd
// stops them too, but in jobs of their own. polkit does not let this user stop or kill them.
func (u *appUnits) waitForParts(ctx context.Context, stopped []string) error {
	var errs []error
	units := slices.Clone(stopped)
	for i := 0; i < len(units); i++ {
		_, parts, err := u.Units.Dependencies(ctx, units[i])
		errs = append(errs, err)
		for _, part := range parts {
			if !slices.Contains(units, part) {
				units = append(units, part)
				errs = append(errs, u.waitForJob(ctx, part))
			}
		}
	}
	return errors.Join(errs...)
}

func (u *appUnits) waitForJob(ctx context.Context, unit string) error {
	err := wait.Until(ctx, partsPoll, func() (bool, error) {
		state, err := u.Units.Observe(ctx, unit)
		return !state.Busy, err
	})
	if err != nil {
		return fmt.Errorf("unit %s: %w", unit, err)
	}
	return nil
}
