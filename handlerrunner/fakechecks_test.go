package handlerrunner

import (
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// steadyTime is how long an application check with the default settings must pass to be steady.
const steadyTime = 11 * time.Second

// fakeCheck is the application check of a host, as check-runner would judge it.
type fakeCheck struct {
	fails    string    // "always", "active" (only while the node is active), "alarm", or ""
	passesAt time.Time // until then the application is loading
}

// services returns check-runner's report. A host has no check until a command gives it one.
func (h *host) services(handler *Handler) cluster.ServicesReport {
	var report cluster.ServicesReport
	if h.masked.Load() {
		report.Programs = map[string]string{leaderUnit: cluster.ProgramMasked}
	}
	f := h.check.Load()
	if f == nil {
		return report
	}
	c := cluster.AppCheck{Name: "login", Unit: alwaysUnit, Status: cluster.AppPassing, Alarm: f.fails == "alarm"}
	switch {
	case f.fails == "always", f.fails == "alarm", f.fails == "active" && handler != nil && handler.Mode() != cluster.Closed:
		c.Status, c.Output = cluster.AppFailing, "status 500"
	case time.Now().Before(f.passesAt):
		c.Status, c.Output = cluster.AppStarting, "no answer yet"
	default:
		c.Steady = time.Since(f.passesAt) >= steadyTime
	}
	report.Checks = cluster.AppChecks{c}
	return report
}

// applicationCommands are the quick commands for application checks and maintenance.
var applicationCommands = map[string]func(*world, *host, []string) error{
	"fail-check":   func(_ *world, h *host, args []string) error { h.check.Store(&fakeCheck{fails: args[0]}); return nil },
	"mask-unit":    func(_ *world, h *host, _ []string) error { h.masked.Store(true); return nil },
	"pass-check":   func(_ *world, h *host, _ []string) error { h.check.Store(&fakeCheck{passesAt: time.Now()}); return nil },
	"repair-units": func(_ *world, h *host, _ []string) error { clear(h.units.stuck); return nil },
	"load": func(_ *world, h *host, args []string) error {
		d, err := time.ParseDuration(args[0])
		h.check.Store(&fakeCheck{passesAt: time.Now().Add(d)})
		return err
	},
	"break-table": func(_ *world, h *host, _ []string) error { // PostgreSQL can neither read nor write its file
		h.check.Store(&fakeCheck{fails: "always"})
		h.pg.failsCheckpoints, h.pg.failStarts = true, 1000
		return nil
	},
	"query-takes": func(_ *world, h *host, args []string) (err error) {
		h.units.queryTakes, err = time.ParseDuration(args[0])
		return err
	},
	"maintenance-on": func(w *world, _ *host, args []string) error {
		w.reg.view.Info.Maintenance = &cluster.Maintenance{Units: args}
		return nil
	},
	"maintenance-off": func(w *world, _ *host, _ []string) error { w.reg.view.Info.Maintenance = nil; return nil },
}
