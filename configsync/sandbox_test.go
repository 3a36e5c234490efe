package configsync

import (
	"context"
	"net"
	"os"
	"syscall"
	"testing"
	"time"
)

// A folder that was replaced is read-only in the helper's sandbox. Only a restart opens it again.
// If that has not helped, another restart would not either.
func TestHelperEndsOnceWhenAFolderBecomesReadOnly(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	b.restart(0)
	mountReadOnly(t, b.path(app))
	a.write("secret", "two", 0o640)
	a.lead(1)
	serveOneRound := func(timeout time.Duration) error {
		l, err := net.Listen("unix", b.path("/socket"))
		must(t, err)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		ended := make(chan error, 1)
		go func() { ended <- Serve(ctx, l, b.store) }()
		b.Store = Client(b.path("/socket"))
		b.follow(a)
		defer time.AfterFunc(timeout, cancel).Stop()
		return <-ended
	}

	if serveOneRound(5*time.Second) == nil {
		t.Error("the helper keeps running with a folder that it cannot write")
	}
	b.restart(0)
	if err := serveOneRound(100 * time.Millisecond); err != nil {
		t.Errorf("the helper ends again: %v", err)
	}
	b.problemIs("install-permissions")
}

// No restart opens a read-only mount inside the folder. Each one would keep another copy of the
// files, and so push out the earlier versions.
func TestHelperStaysIfOnlyASubfolderIsReadOnly(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	a.write("keys/key", "one", 0o640)
	a.lead(1)
	b.follow(a)
	mountReadOnly(t, b.path("keys"))
	b.restart(0)
	a.write("keys/key", "two", 0o640)
	a.lead(1)
	b.follow(a)
	b.problemIs("read-only file system")
	if b.store.needsRestart.Load() {
		t.Error("the helper ends, and would do so after each start")
	}
}

func mountReadOnly(t *testing.T, dir string) {
	t.Helper()
	must(t, syscall.Mount(dir, dir, "", syscall.MS_BIND, ""))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	must(t, syscall.Mount("", dir, "", syscall.MS_BIND|syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
}
