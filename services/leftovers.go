package services

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// leftoversGrace is how long processes may outlive their unit. An ExecStop= may only have asked
	// them to exit.
	leftoversGrace = 10 * time.Second
	// leftoversPoll is how often StopAndKill asks whether they have exited.
	leftoversPoll = 100 * time.Millisecond
)

// Stopper is the part of Systemd and Exec that StopAndKill needs.
type Stopper interface {
	Stop(ctx context.Context, unit string) error
	Kill(ctx context.Context, unit string, sig syscall.Signal) error
	State(ctx context.Context, unit string) (State, error)
}

// StopAndKill stops a unit, waits for the processes that it leaves, and kills those that outlive it
// by leftoversGrace. That time counts from the unit's end, so a later call continues an earlier
// one. It kills nothing if somebody has started the unit again.
//
// Even a correct ExecStop= can leave processes: systemd skips it for a unit that is still starting.
func StopAndKill(ctx context.Context, units Stopper, unit string) error {
	if err := units.Stop(ctx, unit); err != nil {
		return err
	}
	for {
		state, err := units.State(ctx, unit)
		switch {
		case err != nil:
		case !state.Leftovers:
			return stopped(unit, state)
		case time.Since(state.Since).Abs() >= leftoversGrace: // the clock may have been set back
			err = units.Kill(ctx, unit, syscall.SIGKILL)
		default:
			if err := wait.Sleep(ctx, leftoversPoll); err != nil {
				return fmt.Errorf("wait for the processes that %s has left: %w", unit, err)
			}
			continue
		}
		if errors.Is(err, ErrUnknownUnit) { // systemd unloads a unit only after its last process
			return nil
		}
		return err
	}
}
