package services

import (
	"context"
	"fmt"
	"os"
	"time"

	godbus "github.com/godbus/dbus/v5"
)

const logindPath = "/org/freedesktop/login1"

// OnShutdown calls changed with true when the host starts to shut down. It delays the shutdown
// until the call returns, at most for logind's InhibitDelayMaxSec (5 s by default). That is the
// deadline of the call's context, if it is known. If the shutdown is canceled, it calls changed
// with false.
//
// The error wraps ctx.Err() when ctx ends, or ErrUnreachable when a shutdown could be missed.
func (s *Systemd) OnShutdown(ctx context.Context, changed func(ctx context.Context, down bool)) error {
	conn, err := connectTo(context.WithoutCancel(ctx), logindName)
	if err != nil {
		return fmt.Errorf("connect to logind: %w: %w", ErrUnreachable, err)
	}
	defer conn.Close()
	signals := make(chan *godbus.Signal)
	conn.Signal(signals)
	if err := conn.AddMatchSignal(godbus.WithMatchSender(logindName), godbus.WithMatchMember("PrepareForShutdown")); err != nil {
		return fmt.Errorf("subscribe to shutdowns: %w: %w", ErrUnreachable, err)
	}
	lock, err := inhibit(conn)
	if err != nil {
		return err
	}
	defer func() { lock.Close() }()
	for {
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait for a shutdown: %w", ctx.Err())
		case signal, ok := <-signals:
			if !ok {
				return fmt.Errorf("wait for a shutdown: %w: the connection was lost", ErrUnreachable)
			}
			down, known := false, signal.Name == "org.freedesktop.login1.Manager.PrepareForShutdown" && len(signal.Body) > 0
			if known {
				down, known = signal.Body[0].(bool)
			}
			if !known {
				continue
			}
			delayed, cancel := withInhibitDelay(ctx)
			changed(delayed, down)
			cancel()
			lock.Close()
			if !down {
				if lock, err = inhibit(conn); err != nil {
					return err
				}
			}
		}
	}
}

// withInhibitDelay returns a context that ends when logind stops waiting. If logind does not tell,
// the context has no deadline.
func withInhibitDelay(ctx context.Context) (context.Context, context.CancelFunc) {
	began := time.Now()
	ask, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	delay, err := inhibitDelay(ask)
	if err != nil {
		return context.WithCancel(ctx)
	}
	return context.WithDeadline(ctx, began.Add(delay))
}

// inhibitDelay returns logind's InhibitDelayMaxSec, but at most an hour: it may be "infinity".
func inhibitDelay(ctx context.Context) (time.Duration, error) {
	conn, err := godbus.ConnectSystemBus(godbus.WithContext(ctx))
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	var micros uint64
	err = conn.Object(logindName, logindPath).
		StoreProperty("org.freedesktop.login1.Manager.InhibitDelayMaxUSec", &micros)
	return time.Duration(min(micros, uint64(time.Hour/time.Microsecond))) * time.Microsecond, err
}

// inhibit takes an inhibitor lock. Closing the file lets a shutdown continue.
func inhibit(conn *godbus.Conn) (*os.File, error) {
	var lock godbus.UnixFD
	err := conn.Object(logindName, logindPath).Call(logindName+".Manager.Inhibit", 0,
		"shutdown", "understudy", "the active node hands over first", "delay").Store(&lock)
	if err != nil {
		return nil, fmt.Errorf("delay shutdowns: %w: %w", ErrUnreachable, err)
	}
	return os.NewFile(uintptr(lock), "inhibitor lock"), nil
}
