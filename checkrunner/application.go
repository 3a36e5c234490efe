package checkrunner

import (
	"context"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
)

const (
	// reportEvery is how often the report on the application is written if nothing changes.
	reportEvery = config.StaleAfter / 4
	// startingEvery is the longest interval of a check that has not passed yet.
	startingEvery = 500 * time.Millisecond
)

// Application looks at the application on this node.
type Application interface {
	// Started returns when a unit last started, or the zero time if it does not run. It also
	// returns UnitState.Restarts.
	Started(ctx context.Context, unit string) (at time.Time, restarts int, err error)
	// Try makes one attempt of a check, and returns when ctx ends. Checks are tried concurrently.
	Try(ctx context.Context, c config.Check) (ok bool, output string)
	// Program returns a checksum of the program that a unit starts. Calls never overlap.
	Program(ctx context.Context, unit string) (string, error)
	// Publish passes the results to handler-runner. Calls never overlap.
	Publish(cluster.ServicesReport) error
}

// appCheck is one application check. It has its own loop, and counts in the services check.
type appCheck struct {
	config.Check
	kick chan struct{} // the unit or the active node has changed

	mu     sync.Mutex
	result cluster.AppCheck
}

func newAppCheck(c config.Check) *appCheck {
	return &appCheck{Check: c, kick: make(chan struct{}, 1), result: newAppHistory(c, cluster.AppStarting, "not tried yet").AppCheck}
}

// appResults returns the latest result of each application check.
func (r *checkRunner) appResults() (all cluster.AppChecks) {
	for _, c := range r.appChecks {
		c.mu.Lock()
		all = append(all, c.result)
		c.mu.Unlock()
	}
	return all
}

// kickAppChecks restarts the attempts of a unit's checks, or of all checks if unit is empty.
func (r *checkRunner) kickAppChecks(unit string) {
	for _, c := range r.appChecks {
		if unit == "" || unit == c.Unit {
			wait.Wake(c.kick)
		}
	}
}

// appLoop tries one application check until ctx ends.
func (r *checkRunner) appLoop(ctx context.Context, c *appCheck) {
	h, lastRestarts := appHistory{AppCheck: c.result}, 0
	for ctx.Err() == nil {
		began, view := time.Now(), r.situation.Load().view
		active, hasActive := view.Active()
		isActive, maintenance := hasActive && active.Name == r.Node, view.Maintenance().Covers(c.Unit)
		started, restarts := r.unitStarted(ctx, c.Unit, h.unitStarted, lastRestarts)
		if restarts > lastRestarts { // the unit has stopped, even if no round saw that
			h, _ = h.observe(began, c.Check, isActive, maintenance, time.Time{})
		}
		lastRestarts = restarts
		var due bool
		h, due = h.observe(began, c.Check, isActive, maintenance, started)
		r.setAppResult(c, h.AppCheck)
		if due {
			ok, output, finished := r.attempt(ctx, c, h.timeout(began, c.Check))
			if !finished {
				continue
			}
			r.checkTimes.Store("application/"+c.Name, time.Since(began))
			h = h.record(time.Now(), c.Check, ok, output, hasActive)
			r.setAppResult(c, h.AppCheck)
		}
		interval := c.Interval
		if h.Status == cluster.AppStarting && time.Now().Before(h.startEnds) {
			interval = min(interval, startingEvery)
		}
		_ = wait.SleepOrWake(ctx, interval-time.Since(began), c.kick)
	}
}

// unitStarted returns when a unit started and its restarts, or the last values if the unit manager
// does not answer.
func (r *checkRunner) unitStarted(ctx context.Context, unit string, last time.Time, lastRestarts int) (time.Time, int) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	started, restarts, err := r.Application.Started(ctx, unit)
	if err != nil {
		return last, lastRestarts
	}
	return started, restarts
}

// attempt tries a check once. A kick ends the attempt unfinished, because its result would describe
// the time before the change.
func (r *checkRunner) attempt(ctx context.Context, c *appCheck, timeout time.Duration) (ok bool, output string, finished bool) {
	try, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	done := make(chan struct{})
	go func() {
		defer close(done)
		ok, output = r.Application.Try(try, c.Check)
	}()
	select {
	case <-c.kick:
		cancel()
		<-done
		return false, "", false
	case <-done:
	}
	if !ok && try.Err() != nil {
		output = "no answer within " + timeout.Round(100*time.Millisecond).String()
	}
	return ok, output, ctx.Err() == nil
}

// setAppResult stores a result, and passes a change on at once.
func (r *checkRunner) setAppResult(c *appCheck, result cluster.AppCheck) {
	c.mu.Lock()
	before := c.result
	c.result = result
	c.mu.Unlock()
	if result.Status != before.Status {
		r.Logger.Info("application check is "+string(result.Status), "check", c.Name, "unit", c.Unit, "output", result.Output)
		r.kick(cluster.CheckServices)
	}
	if result.Status != before.Status || result.Steady != before.Steady {
		wait.Wake(r.appChanged)
	}
}

// publishApp writes the report on the application until ctx ends.
func (r *checkRunner) publishApp(ctx context.Context) {
	for ctx.Err() == nil {
		report := cluster.ServicesReport{Checks: r.appResults(), At: time.Now(), CheckTimes: map[string]time.Duration{}}
		for name, took := range r.checkTimes.Range {
			report.CheckTimes[name.(string)] = took.(time.Duration)
		}
		if programs := r.programs.Load(); programs != nil {
			report.Programs = *programs
		}
		if err := r.Application.Publish(report); err != nil {
			r.Logger.Warn("report on the application not written", "error", err)
		}
		_ = wait.SleepOrWake(ctx, reportEvery, r.appChanged)
	}
}

// watchPrograms checksums the programs of the leader units until ctx ends. A standby never runs
// them, so nobody else would notice that it lacks an upgrade.
func (r *checkRunner) watchPrograms(ctx context.Context) {
	for ctx.Err() == nil {
		programs := map[string]string{}
		for _, unit := range r.Leader {
			try, cancel := context.WithTimeout(ctx, callTimeout)
			sum, err := r.Application.Program(try, unit)
			cancel()
			if err != nil {
				r.Logger.Debug("program not read", "unit", unit, "error", err)
				continue
			}
			programs[unit] = sum
		}
		r.programs.Store(&programs)
		_ = wait.Sleep(ctx, reportEvery)
	}
}
