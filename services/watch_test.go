package services

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"
)

// manager plays systemd, with one service that runs. It counts the queries for single units.
type manager struct{ queries atomic.Int32 }

func (*manager) Subscribe() *godbus.Error { return nil }

func (*manager) ListUnitsByPatterns(_, _ []string) ([]dbus.UnitStatus, *godbus.Error) {
	return []dbus.UnitStatus{{Name: "my-app.service", ActiveState: "active", SubState: "running", Path: "/", JobPath: "/"}}, nil
}

func (m *manager) GetAll(string) (map[string]godbus.Variant, *godbus.Error) {
	m.queries.Add(1)
	return nil, nil
}

// A query for a stopped unit makes systemd load it, announce it and its dependencies, and unload
// it. If Watch answered with a query or a report, the next query would follow without end.
func TestWatchIgnoresLoadedUnits(t *testing.T) {
	conn, stop := startBus(t)
	m := &manager{}
	_, err := conn.RequestName("org.freedesktop.systemd1", godbus.NameFlagDoNotQueue)
	if err := errors.Join(err, conn.Export(m, "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"),
		conn.ExportSubtree(m, "/org/freedesktop/systemd1/unit", "org.freedesktop.DBus.Properties")); err != nil {
		t.Fatal(err)
	}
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
