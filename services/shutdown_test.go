package services

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	godbus "github.com/godbus/dbus/v5"
	"golang.org/x/sys/unix"
)

// logind is a fake logind on a private bus. It hands out delay locks and sends the shutdown signal.
type logind struct {
	t     *testing.T
	conn  *godbus.Conn
	locks chan [2]*os.File // both ends of each pipe; the read end shows when the lock is released
}

// Inhibit is the method of org.freedesktop.login1.Manager.
func (l *logind) Inhibit(what, who, why, mode string) (godbus.UnixFD, *godbus.Error) {
	if what != "shutdown" || mode != "delay" || who == "" || why == "" {
		return 0, godbus.MakeFailedError(fmt.Errorf("%q by %q because %q in mode %q", what, who, why, mode))
	}
	read, write, err := os.Pipe()
	if err != nil {
		return 0, godbus.MakeFailedError(err)
	}
	fd := godbus.UnixFD(write.Fd())
	l.locks <- [2]*os.File{read, write}
	return fd, nil
}

// Get is the method of org.freedesktop.DBus.Properties.
func (*logind) Get(_, name string) (godbus.Variant, *godbus.Error) {
	if name != "InhibitDelayMaxUSec" {
		return godbus.Variant{}, &godbus.ErrMsgInvalidArg
	}
	return godbus.MakeVariant(uint64(10 * time.Minute / time.Microsecond)), nil
}

func (l *logind) announce(down bool) {
	l.t.Helper()
	if err := l.conn.Emit("/org/freedesktop/login1", "org.freedesktop.login1.Manager.PrepareForShutdown", down); err != nil {
		l.t.Fatal(err)
	}
}

// held reports whether a lock is still held.
func held(t *testing.T, lock *os.File) bool {
	t.Helper()
	fds := []unix.PollFd{{Fd: int32(lock.Fd()), Events: unix.POLLIN}}
	if _, err := unix.Poll(fds, 0); err != nil {
		t.Fatal(err)
	}
	return fds[0].Revents&unix.POLLHUP == 0
}

// startBus starts a bus, makes it this process's system bus, and connects to it.
func startBus(t *testing.T, policies ...string) (conn *godbus.Conn, stop func()) {
	t.Helper()
	dir := t.TempDir()
	address := "unix:path=" + filepath.Join(dir, "bus")
	conf := filepath.Join(dir, "bus.conf")
	text := `<busconfig><type>session</type><listen>` + address + `</listen><auth>EXTERNAL</auth>
<policy context="default"><allow send_destination="*" eavesdrop="true"/><allow eavesdrop="true"/><allow own="*"/></policy>` +
		strings.Join(policies, "") + `</busconfig>`
	if err := os.WriteFile(conf, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	bus := exec.Command("dbus-daemon", "--config-file="+conf, "--nofork", "--nopidfile")
	bus.Stderr = t.Output()
	if err := bus.Start(); err != nil {
		t.Fatal(err)
	}
	stop = func() {
		_ = bus.Process.Kill()
		_ = bus.Wait()
	}
	t.Cleanup(stop)
	t.Setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
	var err error
	for end := time.Now().Add(30 * time.Second); ; time.Sleep(10 * time.Millisecond) {
		if conn, err = godbus.Connect(address); err == nil || time.Now().After(end) {
			break
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn, stop
}

// startLogind starts a bus with a fake logind.
func startLogind(t *testing.T) (l *logind, stop func()) {
	t.Helper()
	l = &logind{t: t, locks: make(chan [2]*os.File, 4)}
	l.conn, stop = startBus(t)
	for _, face := range []string{"org.freedesktop.login1.Manager", "org.freedesktop.DBus.Properties"} {
		if err := l.conn.Export(l, "/org/freedesktop/login1", face); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := l.conn.RequestName("org.freedesktop.login1", godbus.NameFlagDoNotQueue); err != nil {
		t.Fatal(err)
	}
	return l, stop
}

// The first shutdown is canceled and the second is not. Each is reported, and delayed until the
// callback returns. The lock is taken again after the canceled one.
func TestShutdownByLogind(t *testing.T) {
	l, stop := startLogind(t)
	announced := make(chan bool)
	goOn := make(chan struct{})
	ended := make(chan error)
	go func() {
		ended <- NewSystemd().OnShutdown(t.Context(), func(ctx context.Context, down bool) {
			// A slow machine may learn no deadline.
			if by, known := ctx.Deadline(); known && (time.Until(by) < time.Minute || time.Until(by) > 10*time.Minute) {
				t.Errorf("%s are left, want nearly 10 minutes", time.Until(by))
			}
			announced <- down
			<-goOn
		})
	}()
	for round := range 2 {
		ends := <-l.locks
		l.announce(true)
		if down := <-announced; !down {
			t.Errorf("round %d: got a cancelled shutdown, want a shutdown", round)
		}
		lock := ends[0]
		if err := ends[1].Close(); err != nil { // the client has its own by now
			t.Fatal(err)
		}
		if !held(t, lock) {
			t.Errorf("round %d: the shutdown is not held up", round)
		}
		goOn <- struct{}{}
		if _, err := lock.Read(make([]byte, 1)); err == nil { // end of file
			t.Errorf("round %d: something was written to the lock", round)
		}
		if round == 0 {
			l.announce(false)
			if down := <-announced; down {
				t.Error("got a shutdown, want a cancelled one")
			}
			goOn <- struct{}{}
		}
	}
	stop() // the bus goes
	if err := <-ended; !errors.Is(err, ErrUnreachable) {
		t.Errorf("without a bus: %v", err)
	}
}

func TestInhibitDelay(t *testing.T) {
	startLogind(t)
	if got, err := inhibitDelay(t.Context()); err != nil || got != 10*time.Minute {
		t.Errorf("got %s, %v; want 10 minutes", got, err)
	}
}

// Without logind a shutdown could be missed, so OnShutdown returns an error.
func TestNoLogind(t *testing.T) {
	t.Setenv("DBUS_SYSTEM_BUS_ADDRESS", "unix:path="+filepath.Join(t.TempDir(), "none"))
	err := NewSystemd().OnShutdown(t.Context(), func(context.Context, bool) { t.Error("unexpected shutdown") })
	if !errors.Is(err, ErrUnreachable) {
		t.Errorf("%v", err)
	}
}
