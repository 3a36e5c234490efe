package services

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"syscall"

	"github.com/understudy-ha/understudy/cluster"
)

// Request is the one line that a client sends to a dev node's init.
type Request struct {
	Op     Op             `json:"op"`
	Unit   string         `json:"unit,omitempty"`
	Signal syscall.Signal `json:"signal,omitempty"` // for OpKill
}

// Op is an operation of a dev node's init.
type Op string

// The operations. Each gets one Response, except OpWatch.
const (
	OpStart      Op = "start"
	OpStop       Op = "stop"
	OpRestart    Op = "restart" // continues if the client dies
	OpKill       Op = "kill"
	OpEnable     Op = "enable"
	OpDisable    Op = "disable"
	OpDefinition Op = "definition"
	OpStates     Op = "states"
	OpWatch      Op = "watch"   // like OpStates, and again after each change
	OpInhibit    Op = "inhibit" // answered at shutdown, which then waits for the client to disconnect
)

// Response answers a Request.
type Response struct {
	Error       string           `json:"error,omitempty"`
	UnknownUnit bool             `json:"unknown_unit,omitempty"`
	States      map[string]State `json:"states,omitempty"`
	Definition  Definition       `json:"definition,omitzero"`
}

// Exec is a client of a dev node's init, which listens on a unix socket. Each call uses its own
// connection. Canceling a call does not cancel the operation.
type Exec struct{ socket string }

// NewExec returns a client of the init that listens on the socket.
func NewExec(socket string) *Exec { return &Exec{socket: socket} }

// Start starts a unit and waits until it runs. It does nothing if the unit already runs, and skips
// the rest of a restart delay. The error wraps ErrUnknownUnit, ErrFailed or ErrUnreachable.
func (e *Exec) Start(ctx context.Context, unit string) error {
	return e.apply(ctx, Request{Op: OpStart}, unit)
}

// Stop stops a unit and waits until all its processes have exited. It does nothing if the unit does
// not run. The error wraps ErrUnknownUnit or ErrUnreachable.
func (e *Exec) Stop(ctx context.Context, unit string) error {
	return e.apply(ctx, Request{Op: OpStop}, unit)
}

// StartNow is Start, because a dev node does not order its units.
func (e *Exec) StartNow(ctx context.Context, unit string) error { return e.Start(ctx, unit) }

// StopNow is Stop, for the same reason.
func (e *Exec) StopNow(ctx context.Context, unit string) error { return e.Stop(ctx, unit) }

// TryRestart restarts a unit if it runs, and waits for that.
func (e *Exec) TryRestart(ctx context.Context, unit string) error {
	if s, err := e.State(ctx, unit); err != nil || s.Active != cluster.Yes {
		return err
	}
	return e.apply(ctx, Request{Op: OpRestart}, unit)
}

// TryReload is TryRestart, because no unit of a dev node can be reloaded.
func (e *Exec) TryReload(ctx context.Context, unit string) error { return e.TryRestart(ctx, unit) }

// ResetFailed does nothing, because a dev node has no start limit.
func (*Exec) ResetFailed(context.Context, string) error { return nil }

// Kill sends a signal to every process of a unit, if it has any, and does not wait. The init
// restarts a unit that dies of it.
func (e *Exec) Kill(ctx context.Context, unit string, sig syscall.Signal) error {
	return e.apply(ctx, Request{Op: OpKill, Signal: sig}, unit)
}

// Enable makes units start when the node boots. It does not start them now.
func (e *Exec) Enable(ctx context.Context, units ...string) error {
	return e.apply(ctx, Request{Op: OpEnable}, units...)
}

// Disable undoes Enable. It does not stop the units.
func (e *Exec) Disable(ctx context.Context, units ...string) error {
	return e.apply(ctx, Request{Op: OpDisable}, units...)
}

// Reload does nothing, because the init reads a unit at every start.
func (e *Exec) Reload(context.Context) error { return nil }

// State returns the state of a unit. After an error the state is unknown.
func (e *Exec) State(ctx context.Context, unit string) (State, error) {
	states, err := e.States(ctx)
	state, known := states[cluster.UnitName(unit)]
	if err == nil && !known {
		return State{Active: cluster.No, Sub: "not-found"}, fmt.Errorf("observe %s: %w", cluster.UnitName(unit), ErrUnknownUnit)
	}
	return state, err
}

// Definition returns the definition of a unit. The error wraps ErrUnknownUnit or ErrUnreachable.
func (e *Exec) Definition(ctx context.Context, unit string) (Definition, error) {
	var response Response
	err := e.call(ctx, Request{Op: OpDefinition, Unit: cluster.UnitName(unit)}, func(r Response) { response = r })
	if response.UnknownUnit {
		err = fmt.Errorf("observe %s: %w", cluster.UnitName(unit), ErrUnknownUnit)
	}
	return response.Definition, err
}

// States returns the state of every unit.
func (e *Exec) States(ctx context.Context) (states map[string]State, err error) {
	err = e.call(ctx, Request{Op: OpStates}, func(r Response) { states = r.States })
	return states, err
}

// Watch calls changed for every unit, and then whenever the state of one changes. Changes in quick
// succession may be reported as one. The error wraps ctx.Err() when ctx ends, or ErrUnreachable
// when the init is gone.
func (e *Exec) Watch(ctx context.Context, changed func(unit string)) error {
	var last map[string]State
	return e.call(ctx, Request{Op: OpWatch}, func(r Response) {
		for unit, s := range r.States {
			if was, seen := last[unit]; !seen || !was.Since.Equal(s.Since) {
				changed(unit)
			}
		}
		last = r.States
	})
}

// OnShutdown calls changed when the node starts to shut down. It delays the shutdown until the call
// returns, at most for 10 s. A dev node never cancels a shutdown.
//
// The error wraps ctx.Err() when ctx ends, or ErrUnreachable when a shutdown could be missed.
func (e *Exec) OnShutdown(ctx context.Context, changed func(ctx context.Context, down bool)) error {
	if err := e.call(ctx, Request{Op: OpInhibit}, func(Response) { changed(ctx, true) }); err != nil {
		return err
	}
	<-ctx.Done()
	return fmt.Errorf("wait for a shutdown: %w", ctx.Err())
}

// apply sends a request for each unit, and stops at the first error.
func (e *Exec) apply(ctx context.Context, request Request, units ...string) error {
	for _, request.Unit = range unitNames(units) {
		var response Response
		switch err := e.call(ctx, request, func(r Response) { response = r }); {
		case err != nil:
			return err
		case response.UnknownUnit:
			return fmt.Errorf("%s %s: %w", request.Op, request.Unit, ErrUnknownUnit)
		case response.Error != "":
			return fmt.Errorf("%s %s: %w: %s", request.Op, request.Unit, ErrFailed, response.Error)
		}
	}
	return nil
}

// call sends a request and passes each response to handle. It disconnects only after that.
func (e *Exec) call(ctx context.Context, request Request, handle func(Response)) error {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", e.socket)
	if err != nil {
		return e.lost(ctx, err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if err := json.NewEncoder(conn).Encode(request); err != nil {
		return e.lost(ctx, err)
	}
	for in := json.NewDecoder(conn); ; {
		var r Response
		if err := in.Decode(&r); err != nil {
			return e.lost(ctx, err)
		}
		handle(r)
		if request.Op != OpWatch {
			return nil
		}
	}
}

func (e *Exec) lost(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("call init at %s: %w", e.socket, ctx.Err())
	}
	return fmt.Errorf("call init at %s: %w: %w", e.socket, ErrUnreachable, err)
}
