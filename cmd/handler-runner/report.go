package main

import (
	"cmp"
	"context"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/internal/wait"
)

// reporter adds to a node's report what the Handler does not know.
type reporter struct {
	*handlerrunner.Handler
	adapters *adapters
}

func (n reporter) Report(ctx context.Context) cluster.Report {
	return n.adapters.completeReport(n.Handler.Report(ctx))
}

func (a *adapters) completeReport(r cluster.Report) cluster.Report {
	r.Clock, r.Vitals = time.Now(), a.host.Vitals()
	r.WatcherDown, r.LoginsWait = a.host.Verdict().At.IsZero(), a.loginsWait.Load()
	if settings := a.settings.Load(); settings != nil {
		r.Settings = *settings
	}
	r.Settings.Problem = cmp.Or(r.Settings.Problem, a.rulesReport().Problem)
	// A standby writes its state only when an election needs its promise.
	if a.host.Record.Node.Kind.HasDatabase() && unix.Access(a.host.Layout.State, unix.W_OK|unix.X_OK) != nil {
		r.StateReadOnly, r.NotReady = true, cmp.Or(r.NotReady, "it cannot write to /var/lib/understudy")
	}
	return r
}

// loginsPeriod is shorter than the hold of the alarm, so one brief lock raises none.
const loginsPeriod = 10 * time.Second

// watchLogins keeps the report on waiting logins fresh.
func (a *adapters) watchLogins(ctx context.Context) error {
	for pause := settingsTick; wait.Sleep(ctx, pause) == nil; pause = loginsPeriod {
		try, cancel := context.WithTimeout(ctx, loginsPeriod)
		if waits, err := a.pg.LoginsWait(try); err == nil { // the storage check reports a silent helper
			a.loginsWait.Store(waits)
		}
		cancel()
	}
	return nil
}
