package services

import (
	"context"
	"fmt"
	"net/url"
	"path"
	"strings"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"
)

// Watch calls changed for every loaded service, and then whenever one starts, stops, or changes its
// state in between. Changes in quick succession may be reported as one. The error wraps ctx.Err()
// when ctx ends, or ErrUnreachable when changes may have been missed.
//
// A query for a stopped unit makes systemd load it, and send signals for it and its dependencies.
// So Watch makes no such query, and does not report those signals: its caller would query again.
func (s *Systemd) Watch(ctx context.Context, changed func(unit string)) error {
	// go-systemd's subscriber would drop signals in a burst, and log each.
	conn, err := connectTo(ctx, systemdName)
	if err != nil {
		return callError("watch", "units", err)
	}
	defer conn.Close()
	signals := make(chan *godbus.Signal)
	conn.Signal(signals)
	loaded, err := subscribe(ctx, conn)
	if err != nil {
		return callError("watch", "units", err)
	}
	last := lastStates{}
	for _, u := range loaded {
		last.update(u.Name, announced{active: u.ActiveState, sub: u.SubState})
		changed(u.Name)
	}
	for signal := range signals { // until the connection closes
		if unit, state, ok := announcedBy(signal); ok && last.update(unit, state) {
			changed(unit)
		}
	}
	if ctx.Err() != nil {
		return fmt.Errorf("watch units: %w", ctx.Err())
	}
	return fmt.Errorf("watch units: %w: the connection was lost", ErrUnreachable)
}

// subscribe asks for the signals that carry a unit's state, and then lists the loaded services.
func subscribe(ctx context.Context, conn *godbus.Conn) (loaded []dbus.UnitStatus, err error) {
	const name = systemdName
	if err := conn.AddMatchSignalContext(ctx, godbus.WithMatchSender(name),
		godbus.WithMatchMember("PropertiesChanged"), godbus.WithMatchArg(0, name+".Unit")); err != nil {
		return nil, err
	}
	systemd := conn.Object(name, "/org/freedesktop/systemd1")
	if err := systemd.CallWithContext(ctx, name+".Manager.Subscribe", 0).Err; err != nil {
		return nil, err
	}
	err = systemd.CallWithContext(ctx, name+".Manager.ListUnitsByPatterns", 0, []string{}, []string{"*.service"}).Store(&loaded)
	return loaded, err
}

// announced is the state of a unit in a signal. systemd also sends it when it has not changed, as
// for a new STATUS= text.
type announced struct {
	active, sub string
	since       uint64
}

// announcedBy returns the service that a signal is about, and its state.
func announcedBy(signal *godbus.Signal) (unit string, s announced, ok bool) {
	// An object path escapes a byte as _2e, where a URL has %2e.
	unit, _ = url.PathUnescape(strings.ReplaceAll(path.Base(string(signal.Path)), "_", "%"))
	if !strings.HasSuffix(unit, ".service") || len(signal.Body) < 2 {
		return "", s, false
	}
	properties, _ := signal.Body[1].(map[string]godbus.Variant)
	s.active, ok = properties["ActiveState"].Value().(string)
	s.sub, _ = properties["SubState"].Value().(string)
	s.since, _ = properties["StateChangeTimestampMonotonic"].Value().(uint64)
	return unit, s, ok
}

// lastStates has the last state of each unit that starts, runs or stops. It forgets the others,
// because transient units would pile up.
type lastStates map[string]announced

// update stores a state, and reports whether it has changed. A unit that stays down has not.
func (l lastStates) update(unit string, s announced) bool {
	last, wasUp := l[unit]
	if s.active == "inactive" || s.active == "failed" {
		delete(l, unit)
		return wasUp
	}
	l[unit] = s
	return s != last
}
