package services

import (
	"context"
	"fmt"
	"os"

	"github.com/coreos/go-systemd/v22/login1"
)

// OnShutdown calls changed with true when the host starts to shut down. It delays the shutdown
// until the call returns, at most for logind's InhibitDelayMaxSec (5 s by default). If the shutdown
// is canceled, it calls changed with false.
//
// The error wraps ctx.Err() when ctx ends, or ErrUnreachable when a shutdown could be missed.
func (s *Systemd) OnShutdown(ctx context.Context, changed func(ctx context.Context, down bool)) error {
	conn, err := login1.New()
	if err != nil {
		return fmt.Errorf("connect to logind: %w: %w", ErrUnreachable, err)
	}
	defer conn.Close()
	signals := conn.Subscribe("PrepareForShutdown")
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
			changed(ctx, down)
			lock.Close()
			if !down {
				if lock, err = inhibit(conn); err != nil {
					return err
				}
			}
		}
	}
}

// inhibit takes an inhibitor lock. Closing the file lets a shutdown continue.
func inhibit(conn *login1.Conn) (*os.File, error) {
	lock, err := conn.Inhibit("shutdown", "understudy", "the active node hands over first", "delay")
	if err != nil {
		return nil, fmt.Errorf("delay shutdowns: %w: %w", ErrUnreachable, err)
	}
	return lock, nil
}
