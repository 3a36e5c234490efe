// Package survey asks members for their reports, for the monitor and for commands.
package survey

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/registry"
)

// Ask asks one member. If it has not answered when ctx ends, it is offline.
func Ask(ctx context.Context, peers *api.Client, n cluster.Node) health.Node {
	asked := time.Now()
	r, err := peers.Report(ctx, n)
	if err != nil {
		return health.Node{Node: n, WrongKey: errors.Is(err, api.ErrWrongKey)}
	}
	result := health.Node{Node: n, Online: true, Report: r}
	// The member read its clock at some time between the request and the answer.
	switch answered := time.Now(); {
	case r.Clock.After(answered):
		result.ClockAhead = r.Clock.Sub(answered)
	case r.Clock.Before(asked):
		result.ClockAhead = r.Clock.Sub(asked)
	}
	return result
}

// Failing returns the output of those checks that fail.
func Failing(checks map[string]registry.CheckState) map[string]string {
	failing := map[string]string{}
	for name, check := range checks {
		if !check.OK {
			failing[name] = check.Output
		}
	}
	return failing
}
