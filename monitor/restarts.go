package monitor

import (
	"context"
	"math/bits"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/services"
)

// A daemon keeps crashing if it was restarted in crashPeriods of the last recentPeriods. So one
// burst of restarts does not count.
const (
	recentPeriods = 10
	crashPeriods  = 4
)

// watchRestarts finds the daemons that keep crashing, until ctx ends. Each is back too soon for any
// other alarm.
func (v *vitals) watchRestarts(ctx context.Context, period time.Duration, daemons []string,
	state func(ctx context.Context, unit string) (services.State, error)) {
	counts := map[string]int{}
	recent := map[string]uint{} // a bit for each period with a restart
	for wait.Sleep(ctx, period) == nil {
		var crashing []string
		try, cancel := context.WithTimeout(ctx, tryTimeout)
		for _, unit := range daemons {
			recent[unit] = recent[unit] << 1 % (1 << recentPeriods)
			if s, err := state(try, unit); err == nil {
				if before, known := counts[unit]; known && s.Restarts > before {
					recent[unit] |= 1
				}
				counts[unit] = s.Restarts
			}
			if bits.OnesCount(recent[unit]) >= crashPeriods {
				crashing = append(crashing, unit)
			}
		}
		cancel()
		v.crashing.Store(&crashing)
	}
}
