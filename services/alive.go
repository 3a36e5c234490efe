package services

import (
	"context"
	"fmt"
	"net"
	"time"

	"github.com/coreos/go-systemd/v22/activation"
	"github.com/coreos/go-systemd/v22/daemon"
)

// NotifyAlive notifies the unit manager that this daemon is ready. It then sends watchdog pings,
// often enough for the unit's WatchdogSec=, until ctx ends. Without a watchdog it returns at once.
func TellAlive(ctx context.Context) {
	_, _ = daemon.SdNotify(false, daemon.SdNotifyReady)
	within, err := daemon.SdWatchdogEnabled(false)
	if err != nil || within == 0 {
		return
	}
	tick := time.NewTicker(within / 3)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			_, _ = daemon.SdNotify(false, daemon.SdNotifyWatchdog)
		}
	}
}

// ActivatedListener returns the socket that systemd passed to this daemon through socket
// activation, or nil if there is none.
func Given() (net.Listener, error) {
	given, err := activation.Listeners()
	if err != nil {
		return nil, fmt.Errorf("take the socket from systemd: %w", err)
	}
	if len(given) != 1 {
		return nil, nil
	}
	return given[0], nil
}
