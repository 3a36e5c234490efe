package procs

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/services"
)

// unit is one entry of the list. One goroutine, loop, takes its requests in order.
type unit struct {
	*node
	name     string
	requests chan request

	state services.State
	pid   int // of the command that runs now, which need not be the main one; 0: none
}

// request asks a unit to start or to stop.
type request struct {
	op   services.Op
	done chan error // gets one value
}

// ask starts or stops the unit, and waits for the result.
func (u *unit) ask(op services.Op) error {
	done := make(chan error, 1)
	u.requests <- request{op, done}
	return <-done
}

// loop takes the requests that arrive while the unit does not run.
func (u *unit) loop() {
	var restart <-chan time.Time // nil: none is due
	for {
		r := request{services.OpStart, make(chan error, 1)}
		select {
		case r = <-u.requests:
		case <-restart:
			u.mu.Lock()
			u.state.Restarts++
			u.mu.Unlock()
		}
		if r.op == services.OpStart {
			restart = u.run(r)
			continue
		}
		if restart != nil {
			u.setState(services.SubDead, 0)
		}
		restart = nil
		r.done <- nil
	}
}

// run runs the unit once, until all its processes have exited. It returns when to restart it.
func (u *unit) run(start request) (restart <-chan time.Time) {
	spec, err := u.List.Load(u.name)
	if err == nil && (spec.IfExists != "" && !exists(spec.IfExists) || exists(spec.UnlessExists)) {
		u.setState(services.SubDead, 0)
		start.done <- nil
		return nil
	}
	var main *child
	if err == nil {
		main, err = u.start(spec)
	}
	if err != nil {
		slog.Error("cannot start unit", "unit", u.name, "error", err)
		u.setState(services.SubAutoRestart, 0)
		start.done <- err
		return time.After(spec.RestartDelay)
	}
	u.setState(services.SubRunning, main.Pid)
	start.done <- nil

	stop := u.supervise(spec, main)
	slog.Info("unit has exited", "unit", u.name, "error", main.err)
	u.setState(services.SubStop, 0)
	u.killOrphans()
	_ = u.execute(spec, spec.After)
	if stop == nil && (main.err != nil || spec.RestartAlways) {
		u.setState(services.SubAutoRestart, 0)
		return time.After(spec.RestartDelay)
	}
	u.setState(services.SubDead, 0)
	if stop != nil {
		stop.done <- nil
	}
	return nil
}

// start runs the commands that precede the main one, and then starts that.
func (u *unit) start(spec Spec) (*child, error) {
	u.mu.Lock()
	closing := u.closing
	u.mu.Unlock()
	if closing {
		return nil, errors.New("the node is shutting down")
	}
	u.setState(services.SubStartPre, 0)
	for _, argv := range spec.Require {
		if err := u.execute(spec, argv); err != nil {
			return nil, fmt.Errorf("%s: %w", strings.Join(argv, " "), err)
		}
	}
	_ = u.execute(spec, spec.Before)
	return u.spawn(spec, spec.Command)
}

// supervise takes requests until the main process has exited. It returns the request that stopped
// the process, or nil if it exited by itself.
func (u *unit) supervise(spec Spec, main *child) (stop *request) {
	for {
		select {
		case <-main.exited:
			return nil
		case r := <-u.requests:
			if r.op == services.OpStart {
				r.done <- nil
				continue
			}
			u.setState(services.SubStop, main.Pid)
			_ = main.Signal(spec.StopSignal)
			_ = main.Signal(syscall.SIGCONT) // a frozen process could not react
			timeout := time.AfterFunc(spec.StopTimeout, func() { _ = main.Kill() })
			<-main.exited
			timeout.Stop()
			return &r
		}
	}
}

// child is a started command.
type child struct {
	*os.Process
	exited chan struct{}
	err    error // the result; read it after exited is closed
}

// execute runs a command to its end. An empty command does nothing.
func (u *unit) execute(spec Spec, argv []string) error {
	if len(argv) == 0 {
		return nil
	}
	c, err := u.spawn(spec, argv)
	if err != nil {
		return err
	}
	<-c.exited
	return c.err
}

// spawn starts a command in its own session. It dies with the init.
func (u *unit) spawn(spec Spec, argv []string) (*child, error) {
	log, err := os.OpenFile(List(u.Logs).file(u.name, ".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = "/", log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL, Credential: spec.User}
	cmd.Env = []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8"}
	for name, value := range spec.Env {
		cmd.Env = append(cmd.Env, name+"="+value)
	}
	u.mu.Lock() // or killOrphans could take the new process for an orphan
	defer u.mu.Unlock()
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	c := &child{Process: cmd.Process, exited: make(chan struct{})}
	u.pid, u.waitedFor[c.Pid] = c.Pid, true
	go func() {
		c.err = cmd.Wait()
		u.mu.Lock()
		defer u.mu.Unlock()
		delete(u.waitedFor, c.Pid)
		u.pid = 0
		close(c.exited)
	}()
	return c, nil
}

// signal sends a signal to all processes of the unit.
func (u *unit) signal(sig syscall.Signal) {
	table := Snapshot()
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.pid != 0 {
		for _, pid := range table.Tree(u.pid) {
			_ = syscall.Kill(pid, sig)
		}
	}
}

// setState changes the unit's state and wakes the watchers.
func (u *unit) setState(sub string, pid int) {
	slog.Info("unit", "unit", u.name, "sub", sub, "main_pid", pid)
	u.mu.Lock()
	defer u.mu.Unlock()
	u.state = services.State{Active: cluster.TriOf(sub == services.SubRunning), Sub: sub, MainPID: pid, Since: time.Now(), Restarts: u.state.Restarts}
	close(u.changed)
	u.changed = make(chan struct{})
}
