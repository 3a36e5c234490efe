package services

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	godbus "github.com/godbus/dbus/v5"
)

// forge sends a signal from a connection that owns no name: to all, and then to each connection,
// which bypasses the match rules. When it returns, the bus has passed the signals on.
func forge(t *testing.T, path godbus.ObjectPath, face, member string, body ...any) {
	t.Helper()
	conn, err := godbus.Connect(os.Getenv("DBUS_SYSTEM_BUS_ADDRESS"))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	names := func() (all []string) {
		if err := conn.BusObject().Call("org.freedesktop.DBus.ListNames", 0).Store(&all); err != nil {
			t.Fatal(err)
		}
		return all
	}
	send := func(to string, path godbus.ObjectPath, face, member string, body ...any) {
		signal := &godbus.Message{Type: godbus.TypeSignal, Body: body, Headers: map[godbus.HeaderField]godbus.Variant{
			godbus.FieldPath: godbus.MakeVariant(path), godbus.FieldInterface: godbus.MakeVariant(face),
			godbus.FieldMember: godbus.MakeVariant(member), godbus.FieldSignature: godbus.MakeVariant(godbus.SignatureOf(body...)),
		}}
		if to != "" {
			signal.Headers[godbus.FieldDestination] = godbus.MakeVariant(to)
		}
		if err := conn.Send(signal, nil).Err; err != nil {
			t.Fatal(err)
		}
	}
	send("", path, face, member, body...)
	for _, to := range names() {
		if to[0] != ':' || to == conn.Names()[0] {
			continue
		}
		for _, name := range []string{"org.freedesktop.login1", "org.freedesktop.systemd1"} {
			send(to, "/org/freedesktop/DBus", "org.freedesktop.DBus", "NameOwnerChanged", name, "", conn.Names()[0])
		}
		send(to, path, face, member, body...)
	}
	names()
}

// starter plays systemd. It reports each request for a start on queued.
type starter struct{ queued chan struct{} }

const startJobPath = godbus.ObjectPath("/org/freedesktop/systemd1/job/7")

func (s starter) StartUnit(_, _ string) (godbus.ObjectPath, *godbus.Error) {
	s.queued <- struct{}{}
	return startJobPath, nil
}

// Any local user may send signals on the system bus. In each case a true signal follows the forged
// ones, and must be the first to have an effect.
func TestForgedSignalsAreIgnored(t *testing.T) {
	t.Run("a shutdown", func(t *testing.T) {
		l, _ := startLogind(t)
		announced := make(chan bool, 8)
		go func() {
			_ = NewSystemd().OnShutdown(t.Context(), func(_ context.Context, down bool) { announced <- down })
		}()
		<-l.locks
		forge(t, "/org/freedesktop/login1", "org.freedesktop.login1.Manager", "PrepareForShutdown", true)
		l.announce(false)
		if <-announced {
			t.Error("got a shutdown that logind has not announced")
		}
	})

	t.Run("the state of a unit", func(t *testing.T) {
		_, conn, _ := startManager(t)
		changed := make(chan string, 8)
		go func() { _ = NewSystemd().Watch(t.Context(), func(unit string) { changed <- unit }) }()
		<-changed
		const units, face = "/org/freedesktop/systemd1/unit/", "org.freedesktop.DBus.Properties"
		body := []any{"org.freedesktop.systemd1.Unit", map[string]any{"ActiveState": "active"}, []string{}}
		forge(t, units+"forged_2eservice", face, "PropertiesChanged", body...)
		if err := conn.Emit(units+"true_2eservice", face+".PropertiesChanged", body...); err != nil {
			t.Fatal(err)
		}
		if got := <-changed; got != "true.service" {
			t.Errorf("got a report of %s", got)
		}
	})

	// The second systemd is the first one after daemon-reexec, which connects to the bus again.
	t.Run("the result of a job", func(t *testing.T) {
		startBus(t)
		s := NewSystemd()
		defer s.Close()
		const path, face = "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"
		for round := range 2 {
			conn, err := godbus.ConnectSystemBus(godbus.WithContext(t.Context()))
			if err != nil {
				t.Fatal(err)
			}
			systemd := starter{make(chan struct{})}
			if err := conn.Export(systemd, path, face); err != nil {
				t.Fatal(err)
			}
			if _, err := conn.RequestName("org.freedesktop.systemd1", godbus.NameFlagAllowReplacement|godbus.NameFlagReplaceExisting); err != nil {
				t.Fatal(err)
			}
			ended := make(chan error, 1)
			go func() { ended <- s.Start(t.Context(), "a") }()
			<-systemd.queued
			forge(t, path, face, "JobRemoved", uint32(7), startJobPath, "a.service", "done")
			if err := conn.Emit(path, face+".JobRemoved", uint32(7), startJobPath, "a.service", "failed"); err != nil {
				t.Fatal(err)
			}
			if err := <-ended; !errors.Is(err, ErrFailed) {
				t.Fatalf("round %d: got %v for a start that has failed", round, err)
			}
		}
	})
}

// packagedPolicy includes the package's policy, for the user who runs the test.
func packagedPolicy(t *testing.T) string {
	t.Helper()
	text, err := os.ReadFile("../packaging/dbus/understudy.conf")
	file := filepath.Join(t.TempDir(), "understudy.conf")
	own := strings.ReplaceAll(string(text), `user="understudy"`, `user="`+strconv.Itoa(os.Geteuid())+`"`)
	if err := errors.Join(err, os.WriteFile(file, []byte(own), 0o644)); err != nil {
		t.Fatal(err)
	}
	return "<include>" + file + "</include>"
}

// countDescriptors returns how often this process has a file open.
func countDescriptors(file string) (n int) {
	links, _ := filepath.Glob("/proc/self/fd/*")
	for _, link := range links {
		if target, _ := os.Readlink(link); target == file {
			n++
		}
	}
	return n
}

// These signals do their harm in godbus, before senderFilter sees them.
func TestForeignSignalsDoNotArrive(t *testing.T) {
	file, err := os.Create(filepath.Join(t.TempDir(), "sent"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	for _, c := range []struct {
		name, service string
		body          any
	}{
		{"one that godbus cannot decode", systemdName, godbus.MakeVariantWithSignature(map[uint32]string{1: ""}, godbus.ParseSignatureMust("a{bs}"))},
		{"one with a descriptor", logindName, godbus.UnixFD(file.Fd())},
	} {
		t.Run(c.name, func(t *testing.T) {
			startBus(t, packagedPolicy(t))
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			conn, err := connectTo(ctx, c.service)
			if err != nil {
				t.Fatal(err)
			}
			signals := make(chan *godbus.Signal)
			conn.Signal(signals)
			forge(t, "/x", "x.x", "Forged", c.body)
			if err := conn.AddMatchSignal(godbus.WithMatchMember("True")); err != nil {
				t.Fatalf("the connection is lost: %v", err)
			}
			if n := countDescriptors(file.Name()) - 1; n != 0 {
				t.Errorf("%d descriptors stay open", n)
			}

			service, err := godbus.ConnectSystemBus(godbus.WithContext(ctx))
			if err != nil {
				t.Fatal(err)
			}
			_, err = service.RequestName(c.service, 0)
			if err := errors.Join(err, service.Emit("/x", "x.x.True")); err != nil || <-signals == nil {
				t.Errorf("the signal of %s has not arrived: %v", c.service, err)
			}
		})
	}
}
