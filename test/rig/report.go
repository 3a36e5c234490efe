package rig

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
)

// ChangesAfter returns the changes of the active node after an epoch, oldest first. It reads only
// the events from since on. The last change may be incomplete.
func (r *Rig) ChangesAfter(ctx context.Context, epoch cluster.Epoch, since time.Time) ([]history.Change, error) {
	events, err := r.Events(ctx, since)
	if err != nil {
		return nil, err
	}
	changes, err := history.Changes(events)
	return slices.DeleteFunc(changes, func(c history.Change) bool { return c.Epoch <= epoch }), err
}

// Millis formats a duration in milliseconds, or in seconds if it is long.
func Millis(d time.Duration) string {
	if d.Abs() < 10*time.Second {
		return fmt.Sprintf("%d ms", d.Round(time.Millisecond).Milliseconds())
	}
	return fmt.Sprintf("%.1f s", d.Seconds())
}
