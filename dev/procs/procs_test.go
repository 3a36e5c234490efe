package procs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/services"
)

// An init needs a process of its own, so the tests run this binary again.
func TestMain(m *testing.M) {
	if len(os.Args) != 3 || os.Args[1] != "init" {
		os.Exit(m.Run())
	}
	dir := os.Args[2]
	if err := Run(Options{List: List(dir), Logs: dir, Socket: dir + "/socket", Record: dir + "/record"}); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// testNode is a running init.
type testNode struct {
	*services.Exec
	t    *testing.T
	dir  string
	init *exec.Cmd
}

// boot starts an init with the given units, all enabled. $DIR is their folder.
func boot(t *testing.T, units map[string]Spec) *testNode {
	dir := t.TempDir()
	n := &testNode{services.NewExec(dir + "/socket"), t, dir, exec.Command(os.Args[0], "init", dir)}
	for name, spec := range units {
		spec.Env = map[string]string{"DIR": dir}
		n.must(errors.Join(List(dir).Add(name, spec), List(dir).Enable(name)))
	}
	log, err := os.Create(dir + "/init.log")
	n.must(err)
	defer log.Close()
	n.init.Stderr = log
	n.must(n.init.Start())
	t.Cleanup(func() {
		if n.init.ProcessState == nil {
			n.end(PowerCut)
		}
	})
	n.eventually("the init answers", func() bool { _, err := n.States(t.Context()); return err == nil })
	return n
}

func (n *testNode) must(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatalf("%v\n%s", err, n.read("init.log"))
	}
}

func (n *testNode) end(sig syscall.Signal) {
	n.t.Helper()
	n.must(n.init.Process.Signal(sig))
	n.must(n.init.Wait())
}

func (n *testNode) eventually(what string, holds func() bool) {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(n.t.Context(), 30*time.Second)
	defer cancel()
	if wait.Until(ctx, 5*time.Millisecond, func() (bool, error) { return holds(), nil }) != nil {
		n.must(errors.New("timed out waiting until " + what))
	}
}

func (n *testNode) read(file string) string {
	text, _ := os.ReadFile(filepath.Join(n.dir, file))
	return string(text)
}

// lines waits until a file has that many lines, and returns them.
func (n *testNode) lines(file string, count int) []string {
	n.t.Helper()
	n.eventually(file+" is written", func() bool { return strings.Count(n.read(file), "\n") >= count })
	return strings.Split(strings.TrimSpace(n.read(file)), "\n")
}

// reaches waits until a unit is in a state.
func (n *testNode) reaches(unit, sub string) (s services.State) {
	n.t.Helper()
	n.eventually(unit+" is "+sub, func() bool { s, _ = n.State(n.t.Context(), unit); return s.Sub == sub })
	return s
}

func sh(script string) []string { return []string{"/bin/sh", "-c", script} }

// parent prints the PID of a child that has its own session, like a backend of PostgreSQL.
var parent = sh("setsid sleep 600 & echo $!; wait")

func running(pid string) bool {
	number, _ := strconv.Atoi(pid)
	return syscall.Kill(number, 0) == nil
}

func TestLeftBehindChildrenEndBeforeRestart(t *testing.T) {
	n := boot(t, map[string]Spec{"a": {Command: parent}, "b": {Command: parent}})
	child, other := n.lines("a.log", 1)[0], n.lines("b.log", 1)[0]
	began := time.Now()
	n.must(syscall.Kill(n.reaches("a", services.SubRunning).MainPID, syscall.SIGKILL))
	next := n.lines("a.log", 2)[1]
	if running(child) || !running(other) || time.Since(began) < time.Second {
		t.Errorf("after %s, a's child runs: %v, b's: %v", time.Since(began), running(child), running(other))
	}
	if s := n.reaches("a", services.SubRunning); s.Restarts != 1 {
		t.Errorf("a has %d restarts, want 1", s.Restarts)
	}
	n.must(n.Stop(t.Context(), "a"))
	if running(next) {
		t.Error("a child has outlived the stop")
	}
	n.end(PowerCut)
	if running(other) {
		t.Error("a child has outlived the power cut")
	}
	if _, err := n.State(t.Context(), "a"); !errors.Is(err, services.ErrUnreachable) {
		t.Errorf("without an init: %v", err)
	}
}

func TestStartAndStop(t *testing.T) {
	n := boot(t, map[string]Spec{
		"stubborn": {Command: sh("trap '' TERM; echo; sleep 600"), StopTimeout: 50 * time.Millisecond, After: sh("echo after")},
		"guarded":  {Command: parent, Require: [][]string{sh("test -e $DIR/go")}, RestartDelay: time.Hour},
		"skipped":  {Command: parent, UnlessExists: "/"},
		"done":     {Command: sh("echo")},
	})
	ctx := t.Context()
	n.lines("stubborn.log", 1)
	n.must(n.Stop(ctx, "stubborn"))
	if s, _ := n.State(ctx, "stubborn"); s.Sub != services.SubDead || n.read("stubborn.log") != "\nafter\n" {
		t.Errorf("after a stop: %+v, %q", s, n.read("stubborn.log"))
	}
	n.lines("done.log", 1)
	n.reaches("done", services.SubDead)
	n.must(n.Start(ctx, "skipped"))
	n.reaches("skipped", services.SubDead)
	if err := n.Start(ctx, "nothing"); !errors.Is(err, services.ErrUnknownUnit) {
		t.Errorf("an unknown unit: %v", err)
	}

	if err := n.Start(ctx, "guarded"); !errors.Is(err, services.ErrFailed) {
		t.Errorf("a failed requirement: %v", err)
	}
	n.must(os.WriteFile(n.dir+"/go", nil, 0o644))
	n.must(n.Start(ctx, "guarded")) // skips the delay
	seen := make(chan cluster.Tri, 16)
	go n.Watch(ctx, func(unit string) {
		if unit == "guarded.service" {
			s, _ := n.State(ctx, unit)
			seen <- s.Active
		}
	})
	first := <-seen
	n.must(n.Kill(ctx, "guarded", syscall.SIGKILL))
	if second := <-seen; first != cluster.Yes || second != cluster.No {
		t.Errorf("a watcher saw %v and %v", first, second)
	}
	n.reaches("guarded", services.SubAutoRestart)
	n.must(n.Stop(ctx, "guarded"))
	n.reaches("guarded", services.SubDead)
}

// The inhibitor finishes first, and the early units stop last, even if they are frozen.
func TestShutdownInOrder(t *testing.T) {
	n := boot(t, map[string]Spec{
		"early": {Command: sh("trap 'echo early >> $DIR/order; exit' INT; echo; sleep 600 & wait"), Early: true, StopSignal: syscall.SIGINT},
		"late":  {Command: sh("trap 'sleep 0.1; echo late >> $DIR/order; exit' TERM; echo; sleep 600 & wait")},
	})
	n.lines("early.log", 1)
	n.lines("late.log", 1)
	n.must(n.Kill(t.Context(), "early", syscall.SIGSTOP))
	go n.OnShutdown(t.Context(), func(context.Context, bool) {
		time.Sleep(300 * time.Millisecond)
		_ = os.WriteFile(n.dir+"/order", []byte("inhibitor\n"), 0o644)
	})
	n.eventually("it has an inhibitor", func() bool { return strings.Contains(n.read("init.log"), "inhibitor registered") })
	if exec.Command(os.Args[0], "init", n.dir).Run() == nil {
		t.Error("a second init has run")
	}
	n.end(Shutdown)
	if got := n.read("order"); got != "inhibitor\nlate\nearly\n" {
		t.Errorf("order: %q", got)
	}
}
