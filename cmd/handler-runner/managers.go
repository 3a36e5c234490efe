package main

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	allowTimeout = 10 * time.Second
	allowAgain   = time.Second // after a failure
)

// allowManagers sets which managers may replicate, whenever they change. It does so on
// standbys too: they hold the same data, and a failover then finds the list in place.
func (a *adapters) allowManagers(ctx context.Context, view func() cluster.View) error {
	var allowed []string
	failing := false
	for {
		var again <-chan time.Time
		// A view without this node is empty, or the node was removed.
		if names := view().Managers(); slices.Contains(names, a.self.Name) && (failing || !slices.Equal(names, allowed)) {
			try, cancel := context.WithTimeout(ctx, allowTimeout)
			err := a.pg.AllowManagers(try, names)
			cancel()
			if err != nil && !failing && ctx.Err() == nil {
				a.host.Log.Warn("cannot set who may replicate; retrying", "error", err)
			}
			if allowed, failing = names, err != nil; failing {
				again = time.After(allowAgain)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-a.newView:
		case <-again:
		}
	}
}
