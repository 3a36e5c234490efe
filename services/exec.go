package services

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"syscall"
)

// Exec is a client of a dev node's init, which listens on a unix socket. Each call uses its own
// connection. Canceling a call does not cancel the operation.
type Exec struct{ socket string }

// NewExec returns a client of the init that listens on the socket.
func NewExec(socket string) *Exec { return &Exec{socket: socket} }

// Start starts a unit and waits until it runs. It does nothing if the unit already runs, and skips
// the rest of a restart delay. The error wraps ErrUnknownUnit, ErrFailed or ErrUnreachable.
func (e *Exec) Start(ctx context.Context, unit string) error {
	_, err := e.call(ctx, Request{Op: OpStart, Unit: unit})
	return err
}

// Stop stops a unit and waits until all its processes have exited. It does nothing if the unit does
// not run. The error wraps ErrUnknownUnit, ErrUnreachable, or ErrFailed if processes survive
// FinalKillSignal.
func (e *Exec) Stop(ctx context.Context, unit string) error {
	_, err := e.call(ctx, Request{Op: OpStop, Unit: unit})
	return err
}

// Kill sends a signal to every process of a unit, if it has any, and does not wait. Restart=
// decides what happens next.
func (e *Exec) Kill(ctx context.Context, unit string, sig syscall.Signal) error {
	_, err := e.call(ctx, Request{Op: OpKill, Unit: unit, Signal: sig})
	return err
}

// State returns the state of a unit. After an error the state is unknown.
func (e *Exec) State(ctx context.Context, unit string) (State, error) {
	r, err := e.call(ctx, Request{Op: OpState, Unit: unit})
	return r.State, err
}

// States returns the state of every unit that has a unit file.
func (e *Exec) States(ctx context.Context) (map[string]State, error) {
	r, err := e.call(ctx, Request{Op: OpStates})
	return r.States, err
}

// Enable makes units start when the node boots. It does not start them now.
func (e *Exec) Enable(ctx context.Context, units ...string) error {
	return e.each(ctx, OpEnable, units)
}

// Disable undoes Enable. It does not stop the units.
func (e *Exec) Disable(ctx context.Context, units ...string) error {
	return e.each(ctx, OpDisable, units)
}

func (e *Exec) each(ctx context.Context, op Op, units []string) error {
	for _, unit := range units {
		if _, err := e.call(ctx, Request{Op: op, Unit: unit}); err != nil {
			return err
		}
	}
	return nil
}

// Reload reads all unit files again. Changes apply to a running unit at its next start.
func (e *Exec) Reload(ctx context.Context) error {
	_, err := e.call(ctx, Request{Op: OpReload})
	return err
}

// Shutdown stops all units in order and then the init itself. It returns when
// all units are stopped.
func (e *Exec) Shutdown(ctx context.Context) error {
	_, err := e.call(ctx, Request{Op: OpShutdown})
	return err
}

// Watch calls changed with the state of every unit, and then with every change. The error wraps
// ctx.Err() when ctx ends, or ErrUnreachable when the init is gone.
func (e *Exec) Watch(ctx context.Context, changed func(unit string, s State)) error {
	conn, err := e.dial(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if err := json.NewEncoder(conn).Encode(Request{Op: OpWatch}); err != nil {
		return e.lost(ctx, err)
	}
	lines := json.NewDecoder(bufio.NewReader(conn))
	for {
		var event Event
		if err := lines.Decode(&event); err != nil {
			return e.lost(ctx, err)
		}
		changed(event.Unit, event.State)
	}
}

func (e *Exec) dial(ctx context.Context) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", e.socket)
	if err != nil {
		return nil, e.lost(ctx, err)
	}
	return conn, nil
}

func (e *Exec) call(ctx context.Context, request Request) (Response, error) {
	if request.Unit != "" {
		request.Unit = UnitName(request.Unit)
	}
	conn, err := e.dial(ctx)
	if err != nil {
		return Response{}, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if err := json.NewEncoder(conn).Encode(request); err != nil {
		return Response{}, e.lost(ctx, err)
	}
	var r Response
	if err := json.NewDecoder(conn).Decode(&r); err != nil {
		return Response{}, e.lost(ctx, err)
	}
	return r, r.err()
}

func (e *Exec) lost(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("call init at %s: %w", e.socket, ctx.Err())
	}
	return fmt.Errorf("call init at %s: %w: %w", e.socket, ErrUnreachable, err)
}

// err returns the error that the response carries, if any.
func (r Response) err() error {
	switch r.Code {
	case CodeOK:
		return nil
	case CodeUnknown:
		return coded{ErrUnknownUnit, r.Error}
	case CodeFailed:
		return coded{ErrFailed, r.Error}
	}
	return errors.New(r.Error)
}

// coded is an error received over the socket. It unwraps to the sentinel for its Code.
type coded struct {
	kind error
	text string
}

func (c coded) Error() string { return c.text }
func (c coded) Unwrap() error { return c.kind }
