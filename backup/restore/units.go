package restore

import (
	"context"
	"errors"
	"slices"

	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/services"
)

// stopUnits stops the application on this host, and waits for that.
func (j *job) stopUnits(ctx context.Context) error {
	for _, unit := range j.Config.Services.Units() {
		if err := j.Units().Stop(ctx, unit); err != nil && !errors.Is(err, services.ErrUnknownUnit) {
			return err
		}
	}
	return nil
}

// reloadUnits makes running units read the restored configuration. config-helper does that only for
// files that it has installed itself. A unit that fails must not keep the application stopped.
func (j *job) reloadUnits(ctx context.Context) error {
	var units []string
	for _, p := range j.Config.Etc {
		units = append(units, p.Units()...)
	}
	slices.Sort(units)
	for _, unit := range slices.Compact(units) {
		try, cancel := context.WithTimeout(ctx, stopTimeout)
		err := configsync.Load(try, j.Units(), unit, j.Config.Etc)
		cancel()
		if err != nil && !errors.Is(err, services.ErrUnknownUnit) {
			j.warnf("%s may still use the former configuration; reload or restart it: %v", unit, err)
		}
	}
	return ctx.Err()
}
