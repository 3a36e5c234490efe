package pgtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
)

// Launch starts the server without waiting for it. The server is killed when the test ends.
func (i *Instance) Launch(t testing.TB) {
	t.Helper()
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.running() {
		t.Fatal("the server runs already")
	}
	log, err := os.OpenFile(i.LogFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(filepath.Join(BinDir, "postgres"), append([]string{"-D", i.DataDir, "-c", "config_file=" + i.ConfigFile}, pgrepl.CommandLine()...)...)
	cmd.Dir, cmd.Env = "/", append([]string{"PATH=/usr/bin:/bin", "LC_ALL=C"}, i.Env...)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = log, log, i.as.Attr()
	first := i.done == nil
	started, done := make(chan error, 1), make(chan struct{})
	go func() {
		runtime.LockOSThread() // the parent-death signal is the thread's
		defer runtime.UnlockOSThread()
		defer close(done)
		defer log.Close()
		err := cmd.Start()
		started <- err
		if err == nil {
			cmd.Wait()
		}
	}()
	if err := <-started; err != nil {
		t.Fatal(err)
	}
	i.pid, i.done = cmd.Process.Pid, done
	if first {
		t.Cleanup(func() {
			i.Kill(t)
			if err := pgrepl.ReleaseMemory(i.DataDir); err != nil {
				t.Error(err)
			}
			if t.Failed() {
				t.Logf("log of %s:\n%s", i.Address, i.Log(t))
			}
		})
	}
}

// Start launches the server and waits until it answers.
func (i *Instance) Start(t testing.TB) {
	t.Helper()
	i.Launch(t)
	deadline := time.Now().Add(60 * time.Second)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		c, err := net.Dial("unix", filepath.Join(i.SocketDir, ".s.PGSQL."+strconv.Itoa(i.Port)))
		if err == nil {
			c.Close()
			if i.ready(ctx) {
				cancel()
				return
			}
		}
		cancel()
		select {
		case <-i.done:
			if i.sharedMemoryBusy(t) {
				i.Launch(t)
				continue
			}
			t.Fatalf("the server did not start:\n%s", i.Log(t))
		case <-time.After(5 * time.Millisecond):
		}
		if time.Now().After(deadline) {
			t.Fatalf("the server does not answer: %v\n%s", err, i.Log(t))
		}
	}
}

// sharedMemoryBusy reports whether the server exited because the children of a killed postmaster
// are still running.
func (i *Instance) sharedMemoryBusy(t testing.TB) bool {
	log := i.Log(t)
	return strings.Contains(log[max(0, len(log)-400):], "pre-existing shared memory block")
}

// ready reports whether the server has finished starting. A rejection by pg_hba.conf counts.
func (i *Instance) ready(ctx context.Context) bool {
	c, err := pgx.Connect(ctx, i.DSN())
	if err == nil {
		c.Close(ctx)
		return true
	}
	return strings.Contains(err.Error(), "28000")
}

// PID returns the postmaster's PID, or 0 if it is not running.
func (i *Instance) PID() int {
	i.mu.Lock()
	defer i.mu.Unlock()
	if !i.running() {
		return 0
	}
	return i.pid
}

func (i *Instance) running() bool {
	if i.done == nil {
		return false
	}
	select {
	case <-i.done:
		return false
	default:
		return true
	}
}

// Stop does a fast shutdown and waits for it.
func (i *Instance) Stop(t testing.TB) {
	t.Helper()
	i.mu.Lock()
	defer i.mu.Unlock()
	if !i.running() {
		return
	}
	if err := syscall.Kill(i.pid, syscall.SIGINT); err != nil && !errors.Is(err, syscall.ESRCH) { // it may just have exited
		t.Fatal(err)
	}
	select {
	case <-i.done:
	case <-time.After(60 * time.Second):
		t.Fatalf("the server did not stop:\n%s", i.Log(t))
	}
}

// Kill sends SIGKILL to the postmaster and its children, and waits for them to exit. It does
// nothing if the server is not running.
func (i *Instance) Kill(t testing.TB) {
	t.Helper()
	i.mu.Lock()
	defer i.mu.Unlock()
	if !i.running() {
		return
	}
	pids := i.children()
	for _, pid := range append([]int{i.pid}, pids...) {
		syscall.Kill(pid, syscall.SIGKILL)
	}
	<-i.done
	for _, pid := range pids {
		for syscall.Kill(pid, 0) == nil && !isZombie(pid) {
			runtime.Gosched()
		}
	}
}

func (i *Instance) children() (pids []int) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%d/children", i.pid, i.pid))
	if err != nil {
		return nil
	}
	for _, f := range strings.Fields(string(text)) {
		if pid, err := strconv.Atoi(f); err == nil {
			pids = append(pids, pid)
		}
	}
	return pids
}

func isZombie(pid int) bool {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return true
	}
	_, rest, _ := strings.Cut(string(text), ") ")
	return strings.HasPrefix(rest, "Z")
}

// Freeze suspends every process of the server.
func (i *Instance) Freeze(t testing.TB) { i.signalAll(t, syscall.SIGSTOP) }

// Thaw resumes the processes after Freeze.
func (i *Instance) Thaw(t testing.TB) { i.signalAll(t, syscall.SIGCONT) }

func (i *Instance) signalAll(t testing.TB, sig syscall.Signal) {
	t.Helper()
	i.mu.Lock()
	defer i.mu.Unlock()
	for _, pid := range append([]int{i.pid}, i.children()...) {
		// A child may have exited since it was listed, but the postmaster must exist.
		if err := syscall.Kill(pid, sig); err != nil && (pid == i.pid || err != syscall.ESRCH) {
			t.Fatal(err)
		}
	}
}

// Log returns the last 100 lines of the server's log.
func (i *Instance) Log(t testing.TB) string {
	t.Helper()
	text, err := os.ReadFile(i.LogFile)
	if err != nil {
		return err.Error()
	}
	lines := slices.Collect(strings.Lines(string(text)))
	return strings.Join(lines[max(0, len(lines)-100):], "")
}

// FollowLog returns a function that returns all that the server has logged since this call.
func (i *Instance) FollowLog(t testing.TB) func() string {
	read := func() []byte {
		text, err := os.ReadFile(i.LogFile)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	before := len(read())
	return func() string { return string(read()[before:]) }
}
