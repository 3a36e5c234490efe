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
func NotifyAlive(ctx context.Context) {
	_, _ = daemon.SdNotify(false, daemon.SdNotifyReady)
	timeout, err := daemon.SdWatchdogEnabled(false)
	if err != nil || timeout == 0 {
		return
	}
	tick := time.NewTicker(timeout / 3)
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
func ActivatedListener() (net.Listener, error) {
	listeners, err := activation.Listeners()
	if err != nil {
		return nil, fmt.Errorf("take the socket from systemd: %w", err)
	}
	if len(listeners) != 1 {
		return nil, nil
	}
	return listeners[0], nil
}
