package main

import (
	"cmp"
	"context"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/handlerrunner"
)

// reporter adds to a node's report what only people need.
type reporter struct {
	*handlerrunner.Handler
	adapters *adapters
}

func (n reporter) Report(ctx context.Context) cluster.Report {
	r := n.Handler.Report(ctx)
	r.Clock, r.Vitals = time.Now(), n.adapters.host.Vitals()
	r.WatcherDown = n.adapters.host.Verdict().At.IsZero()
	if settings := n.adapters.settings.Load(); settings != nil {
		r.Settings = *settings
	}
	r.Settings.Problem = cmp.Or(r.Settings.Problem, n.adapters.rules.Load().Problem)
	return r
}
