package supervisor

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/services/proctree"
)

// GuardOptions configure Guard.
type GuardOptions struct {
	Argv   []string // the init, which calls Run
	Record string   // path of the Record; a lock file is kept next to it
	Cgroup string   // the node's cgroup v2 folder, created but not deleted here; empty: none
	Logger *slog.Logger
}

// Record identifies the guard and the init of a running node.
type Record struct {
	Guard proctree.Process `json:"guard"`
	Init  proctree.Process `json:"init"`
}

// ErrRunning means that the node is already up.
var ErrRunning = errors.New("the node is up already")

// Guard starts an init and returns when no process of the node is left. When the init exits, for
// any reason, Guard kills all its descendants. It can do so because it is the subreaper of their
// orphans. Guard forwards SIGTERM to the init. The error wraps ErrRunning if another guard holds
// the record.
func Guard(opts GuardOptions) error {
	lock, err := holdLock(opts.Record + ".lock")
	if err != nil {
		return err
	}
	defer lock.Close()
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("become the reaper of orphans: %w", err)
	}
	// The init dies with the thread that started it.
	runtime.LockOSThread()
	init := exec.Command(opts.Argv[0], opts.Argv[1:]...)
	init.Stdout, init.Stderr, init.Dir = os.Stdout, os.Stderr, "/"
	init.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
	if opts.Cgroup != "" {
		group, err := enterCgroup(opts.Cgroup)
		if err != nil {
			return err
		}
		defer group.Close()
		init.SysProcAttr.UseCgroupFD, init.SysProcAttr.CgroupFD = true, int(group.Fd())
	}
	terms := make(chan os.Signal, 1)
	signal.Notify(terms, syscall.SIGTERM)
	// Do not use signal.Ignore: every process of the node would inherit it.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP, syscall.SIGINT)
	if err := init.Start(); err != nil {
		return fmt.Errorf("start init: %w", err)
	}
	go func() {
		for range terms {
			_ = init.Process.Signal(syscall.SIGTERM)
		}
	}()
	record := Record{Init: identify(init.Process.Pid), Guard: identify(os.Getpid())}
	recordErr := statefile.WriteMode(opts.Record, record, 0o644)
	if recordErr != nil {
		_ = init.Process.Kill()
	}
	err = init.Wait()
	opts.Logger.Warn("init exited; killing the node's remaining processes", "status", init.ProcessState.String())
	if err := reapAll(); err != nil {
		return err
	}
	if recordErr != nil {
		return fmt.Errorf("record init: %w", recordErr)
	}
	if err != nil {
		return fmt.Errorf("init: %w", err)
	}
	return nil
}

func holdLock(file string) (*os.File, error) {
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return nil, fmt.Errorf("lock node: %w", err)
	}
	lock, err := os.OpenFile(file, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock node: %w", err)
	}
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		_ = lock.Close()
		return nil, fmt.Errorf("lock node: %w", ErrRunning)
	}
	return lock, nil
}

// enterCgroup creates the node's control group for the init. It moves the guard into the parent
// group, which keeps it outside the node but still tracked.
func enterCgroup(dir string) (*os.File, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, fmt.Errorf("make control group: %w", err)
	}
	procs := filepath.Join(filepath.Dir(dir), "cgroup.procs")
	if err := os.WriteFile(procs, []byte(strconv.Itoa(os.Getpid())), 0o644); err != nil {
		return nil, fmt.Errorf("enter control group: %w", err)
	}
	group, err := os.Open(dir)
	if err != nil {
		return nil, fmt.Errorf("open control group: %w", err)
	}
	return group, nil
}

func identify(pid int) proctree.Process {
	p, _ := proctree.Read(pid)
	return p
}

// reapAll kills and reaps every process below this one.
func reapAll() error {
	for pause := time.Millisecond; ; pause = min(2*pause, 20*time.Millisecond) {
		if err := proctree.SignalBelow(os.Getpid(), syscall.SIGKILL); err != nil {
			return fmt.Errorf("end what is left of the node: %w", err)
		}
		for {
			pid, err := syscall.Wait4(-1, nil, syscall.WNOHANG, nil)
			if errors.Is(err, syscall.ECHILD) {
				return nil
			}
			if pid <= 0 && !errors.Is(err, syscall.EINTR) {
				break
			}
		}
		time.Sleep(pause)
	}
}
