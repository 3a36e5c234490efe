package services

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"
)

// manager plays systemd, with one service that runs. It counts the queries for single units.
type manager struct {
	queries atomic.Int32
	started atomic.Bool // stopped.service runs too
}

func (*manager) Subscribe() *godbus.Error { return nil }

func (m *manager) ListUnitsByPatterns(_, patterns []string) ([]dbus.UnitStatus, *godbus.Error) {
	name := strings.Replace(patterns[0], "*", "my-app", 1)
	if name == "stopped.service" && !m.started.Load() {
		return nil, nil
	}
	return []dbus.UnitStatus{{Name: name, ActiveState: "active", SubState: "running", Path: "/", JobPath: "/"}}, nil
}

// GetAll describes stopped.service.
func (m *manager) GetAll(string) (map[string]any, *godbus.Error) {
	m.queries.Add(1)
	if m.started.Load() {
		return map[string]any{"Id": "stopped.service", "ActiveState": "active", "SubState": "running"}, nil
	}
	return map[string]any{"Id": "stopped.service", "ActiveState": "inactive", "SubState": "dead"}, nil
}

func startManager(t *testing.T) (m *manager, conn *godbus.Conn, stop func()) {
	t.Helper()
	conn, stop = startBus(t)
	m = &manager{}
	if err := errors.Join(conn.Export(m, "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"),
		conn.ExportSubtree(m, "/org/freedesktop/systemd1/unit", "org.freedesktop.DBus.Properties")); err != nil {
		t.Fatal(err)
	}
	// The name comes last, because godbus reads a subtree's exports without a lock.
	if _, err := conn.RequestName("org.freedesktop.systemd1", godbus.NameFlagDoNotQueue); err != nil {
		t.Fatal(err)
	}
	return m, conn, stop
}

// A standby asks for its stopped units several times a second.
func TestStateRarelyLoadsAStoppedUnit(t *testing.T) {
	m, _, _ := startManager(t)
	s := NewSystemd()
	defer s.Close()
	expect := func(unit, sub string, queries int32) {
		t.Helper()
		if got, err := s.State(t.Context(), unit); err != nil || got.Sub != sub || m.queries.Load() != queries {
			t.Fatalf("%s: got %+v, %v after %d queries, want %s after %d", unit, got, err, m.queries.Load(), sub, queries)
		}
	}
	expect("stopped", SubDead, 1)
	expect("stopped", SubDead, 1)
	m.started.Store(true)
	expect("stopped", SubRunning, 2)
	m.started.Store(false)
	expect("alias", SubDead, 3)
	if _, ok := s.deadAt.Load("alias.service"); ok {
		t.Error("an alias is remembered, although systemd does not list it when it runs")
	}
}

// A query for a stopped unit makes systemd load it, announce it and its dependencies, and unload
// it. If Watch answered with a query or a report, the next query would follow without end.
func TestWatchIgnoresLoadedUnits(t *testing.T) {
	m, conn, stop := startManager(t)
	announce := func(unit, active, sub string, since uint64) {
		t.Helper()
		path := godbus.ObjectPath("/org/freedesktop/systemd1/unit/" + dbus.PathBusEscape(unit))
		if err := conn.Emit(path, "org.freedesktop.DBus.Properties.PropertiesChanged", "org.freedesktop.systemd1.Unit",
			map[string]any{"ActiveState": active, "SubState": sub, "StateChangeTimestampMonotonic": since}, []string{}); err != nil {
			t.Fatal(err)
		}
	}
	changed, ended := make(chan string, 2000), make(chan error, 1)
	go func() { ended <- NewSystemd().Watch(t.Context(), func(unit string) { changed <- unit }) }()
	expect := func(what, want string) {
		t.Helper()
		select {
		case got := <-changed:
			if got != want {
				t.Fatalf("%s: got a report of %s, want %s", what, got, want)
			}
		case err := <-ended:
			t.Fatalf("%s: %v", what, err)
		case <-time.After(30 * time.Second):
			t.Fatalf("%s: no report", what)
		}
	}

	expect("the start", "my-app.service")
	for range 500 {
		announce("stopped.service", "inactive", "dead", 0)
		announce("var.mount", "active", "mounted", 1)
	}
	announce("my-app.service", "failed", "failed", 2)
	expect("a crash, after many loads", "my-app.service")
	announce("my-app.service", "failed", "failed", 2)
	announce("b_c@1.service", "active", "running", 3)
	expect("a start", "b_c@1.service")
	announce("b_c@1.service", "active", "running", 4)
	expect("a quick restart", "b_c@1.service")
	announce("b_c@1.service", "active", "running", 4)
	announce("my-app.service", "activating", "start", 5)
	expect("a start, after a new STATUS= text", "my-app.service")
	if n := m.queries.Load(); n > 0 {
		t.Errorf("got %d queries for units", n)
	}

	stop()
	if err := <-ended; !errors.Is(err, ErrUnreachable) {
		t.Errorf("without a bus: got %v", err)
	}
}
