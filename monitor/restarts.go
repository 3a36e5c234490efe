package monitor

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/services"
)

// watchRestarts finds the daemons that keep crashing, until ctx ends. Each is back too soon for any
// other alarm.
func (v *vitals) watchRestarts(ctx context.Context, period time.Duration, daemons []string,
	state func(ctx context.Context, unit string) (services.State, error)) {
	restarts := map[string]health.Restarts{}
	for wait.Sleep(ctx, period) == nil {
		var crashing []string
		try, cancel := context.WithTimeout(ctx, tryTimeout)
		for _, unit := range daemons {
			s, err := state(try, unit)
			restarts[unit] = restarts[unit].Next(s.Restarts, err == nil)
			if restarts[unit].KeepsCrashing() {
				crashing = append(crashing, unit)
			}
		}
		cancel()
		v.crashing.Store(&crashing)
	}
}
