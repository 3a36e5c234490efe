package monitor

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/services"
)

// watchBoot finds the daemons that would not start at the next boot, until ctx ends. It asks ten
// times less often while all is well, because each question makes systemd search its directories.
func (v *vitals) watchBoot(ctx context.Context, every time.Duration, daemons []string,
	define func(ctx context.Context, unit string) (services.Definition, error)) {
	for pause := 10 * every; wait.Sleep(ctx, pause) == nil; {
		var disabled []string
		try, cancel := context.WithTimeout(ctx, tryTimeout)
		for _, unit := range daemons {
			if d, err := define(try, unit); err == nil && !d.Enabled { // watchPolkit reports a silent systemd
				disabled = append(disabled, unit)
			}
		}
		cancel()
		v.disabled.Store(&disabled)
		if pause = 10 * every; len(disabled) > 0 {
			pause = every
		}
	}
}
