package services

import (
	"context"
	"errors"
	"sync/atomic"

	godbus "github.com/godbus/dbus/v5"
)

// The names on the system bus. Only root may own them.
const (
	busName     = "org.freedesktop.DBus"
	systemdName = "org.freedesktop.systemd1"
	logindName  = "org.freedesktop.login1"
)

// connectTo opens a connection to the system bus that delivers only the signals of the service with
// the given name. It closes when ctx ends.
//
// Any local user may send any signal. A match rule with sender= does not keep those out, because
// the bus delivers a signal that has a destination regardless of the rules. The policy in
// packaging/dbus does, but only for the user understudy.
func connectTo(ctx context.Context, name string) (*godbus.Conn, error) {
	filter := &senderFilter{signalQueue: godbus.NewSequentialSignalHandler().(signalQueue), name: name}
	conn, err := godbus.ConnectSystemBus(godbus.WithContext(ctx), godbus.WithSignalHandler(filter))
	if err != nil {
		return nil, err
	}
	if err := filter.followOwner(ctx, conn); err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// signalQueue is what godbus needs of a handler to deliver signals to channels.
type signalQueue interface {
	godbus.SignalHandler
	godbus.SignalRegistrar
	godbus.Terminator
}

// senderFilter drops the signals of all connections but the one that owns a name. The bus sets each
// signal's sender, so the sender cannot be forged.
type senderFilter struct {
	signalQueue
	name  string
	owner atomic.Value // a string: the owner's unique name, or "" while the service is not connected
}

// followOwner finds the name's owner, and subscribes to changes. The owner changes when logind
// restarts, and at systemctl daemon-reexec.
func (f *senderFilter) followOwner(ctx context.Context, conn *godbus.Conn) error {
	if err := conn.AddMatchSignalContext(ctx, godbus.WithMatchSender(busName),
		godbus.WithMatchMember("NameOwnerChanged"), godbus.WithMatchArg(0, f.name)); err != nil {
		return err
	}
	var owner string
	var d godbus.Error
	err := conn.BusObject().CallWithContext(ctx, busName+".GetNameOwner", 0, f.name).Store(&owner)
	if errors.As(err, &d) && d.Name == busName+".Error.NameHasNoOwner" {
		err = nil
	}
	f.owner.CompareAndSwap(nil, owner) // a change that has arrived meanwhile may be newer
	return err
}

// DeliverSignal implements godbus.SignalHandler. godbus calls it in the order of arrival.
func (f *senderFilter) DeliverSignal(face, member string, signal *godbus.Signal) {
	var name, former, owner string
	switch {
	case signal.Sender == f.owner.Load():
		f.signalQueue.DeliverSignal(face, member, signal)
	case signal.Sender == busName && member == "NameOwnerChanged":
		if godbus.Store(signal.Body, &name, &former, &owner) == nil && name == f.name {
			f.owner.Store(owner)
		}
	}
}
