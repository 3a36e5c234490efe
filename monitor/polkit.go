package monitor

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/packaging"
)

// watchPolkit finds out whether the daemons may still control units, until ctx ends. They start and
// stop none between failovers, so they would not notice a deleted rule or a broken polkit.
//
// The request resets the monitor's own unit, which runs and has no failure to reset. It must fail
// twice in a row, because polkit may just be restarting.
func (v *vitals) watchPolkit(ctx context.Context, every time.Duration, reset func(ctx context.Context, unit string) error) {
	for failed := false; wait.Sleep(ctx, every) == nil; {
		try, cancel := context.WithTimeout(ctx, tryTimeout)
		err := reset(try, packaging.MonitorUnit)
		cancel()
		if refused := failed && err != nil; !v.unitsRefused.Swap(refused) && refused {
			v.host.Log.Error("the daemons cannot control units", "error", err)
		}
		failed = err != nil
	}
}
