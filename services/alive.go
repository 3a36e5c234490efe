package services

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"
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

// DelayStop asks systemd not to kill this daemon within d, although TimeoutStopSec= may have
// passed. Call it only after SIGTERM. The init of a dev node grants no delay.
func DelayStop(d time.Duration) {
	_, _ = daemon.SdNotify(false, fmt.Sprintf("EXTEND_TIMEOUT_USEC=%d", d.Microseconds()))
}

// Listen returns the socket that systemd created for this daemon. Without one, it creates a socket
// that only this user can open, in place of one that a killed process has left.
func Listen(socket string) (net.Listener, error) {
	if l, err := ActivatedListener(); l != nil || err != nil {
		return l, err
	}
	if err := os.MkdirAll(filepath.Dir(socket), 0o755); err != nil {
		return nil, fmt.Errorf("create the socket: %w", err)
	}
	if err := os.Remove(socket); err != nil && !os.IsNotExist(err) {
		return nil, fmt.Errorf("create the socket: %w", err)
	}
	// Linux gives the file the mode of the socket, so it is never open to others.
	private := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) (err error) {
		closed := c.Control(func(fd uintptr) { err = syscall.Fchmod(int(fd), 0o600) })
		return errors.Join(closed, err)
	}}
	return private.Listen(context.Background(), "unix", socket)
}

// ActivatedListener returns the socket that systemd has passed to this process, or nil.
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
