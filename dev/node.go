package dev

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/services/proctree"
	"github.com/understudy-ha/understudy/services/supervisor"
)

// Timeouts for a node to start, to stop, and to answer a call.
const (
	upTimeout   = 30 * time.Second
	downTimeout = 30 * time.Second
	callTimeout = 5 * time.Second
)

// Start boots a node, which starts its enabled units. It returns when the node's init answers. It
// does nothing if the node is already up.
func Start(ctx context.Context, dir, node string) error {
	c, n, err := openNode(dir, node)
	if err != nil {
		return err
	}
	return c.start(ctx, n)
}

func (c *Cluster) start(ctx context.Context, n Node) error {
	if _, up := n.record(); up {
		return n.waitUp(ctx, nil)
	}
	l := n.layout()
	if err := os.RemoveAll(filepath.Join(l.Root, "run")); err != nil {
		return fmt.Errorf("start %s: %w", n.Name, err)
	}
	if err := makeRun(l); err != nil {
		return fmt.Errorf("start %s: %w", n.Name, err)
	}
	logFile := filepath.Join(l.Log, "init.log")
	out, err := os.OpenFile(logFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return fmt.Errorf("start %s: %w", n.Name, err)
	}
	defer out.Close()
	guard := exec.Command(filepath.Join(c.Bin, "understudy"), "dev", "guard", "--root", n.Root, "--cgroup", c.cgroup(n))
	guard.Stdout, guard.Stderr, guard.Dir = out, out, "/"
	guard.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := guard.Start(); err != nil {
		return fmt.Errorf("start %s: %w", n.Name, err)
	}
	ended := make(chan error, 1)
	go func() { ended <- guard.Wait() }()
	if err := n.waitUp(ctx, ended); err != nil {
		return fmt.Errorf("%w; see %s", err, logFile)
	}
	return nil
}

// waitUp waits until the init of a node answers.
func (n Node) waitUp(ctx context.Context, ended <-chan error) error {
	ctx, cancel := context.WithTimeout(ctx, upTimeout)
	defer cancel()
	for pause := 5 * time.Millisecond; ; pause = min(2*pause, 100*time.Millisecond) {
		_, err := n.init().States(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("start %s: its init does not answer: %w", n.Name, err)
		case err := <-ended:
			return fmt.Errorf("start %s: its init exited: %v", n.Name, err)
		case <-time.After(pause):
		}
	}
}

// All is the component that stands for a whole node.
const All = "all"

// Kill sends SIGKILL to all processes of one component of a node: postgres, consul, file-sync,
// check-runner, consul-watcher, handler-runner, postgres-helper, or a unit. The node's init then
// restarts the component.
//
// With All, Kill ends every process of the node at once and waits until they are gone. Nothing
// restarts them. All does nothing if the node is already down.
//
// Errors wrap ErrNoNode or ErrDown.
func Kill(ctx context.Context, dir, node, component string) error {
	if component == "" || component == All {
		_, n, err := openNode(dir, node)
		if err != nil {
			return err
		}
		return n.killAll(ctx)
	}
	return Signal(ctx, dir, node, component, syscall.SIGKILL)
}

// Signal sends a signal to all processes of one component of a node. SIGSTOP and SIGCONT freeze and
// thaw a component while the rest of the node keeps running. Errors wrap ErrNoNode or ErrDown.
func Signal(ctx context.Context, dir, node, component string, sig syscall.Signal) error {
	_, n, err := openNode(dir, node)
	if err != nil {
		return err
	}
	verb := "signal"
	if sig == syscall.SIGKILL {
		verb = "kill"
	}
	r, up := n.record()
	if !up {
		return fmt.Errorf("%s %s on %s: %w; 'understudy dev start %s' brings it up", verb, component, node, ErrDown, node)
	}
	if frozen(r) {
		return fmt.Errorf("%s %s on %s: the node is frozen; run 'understudy dev thaw %s' first, or kill all", verb, component, node, node)
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := n.init().Kill(ctx, unitOf(component), sig); err != nil {
		return fmt.Errorf("%s %s on %s: %w", verb, component, node, err)
	}
	return nil
}

// killAll simulates a power cut. The guard is not part of the node, and exits once all other
// processes are gone.
func (n Node) killAll(ctx context.Context) error {
	r, up := n.record()
	if !up {
		return nil
	}
	if err := proctree.SignalBelow(r.Guard.PID, syscall.SIGKILL); err != nil {
		return fmt.Errorf("kill %s: %w", n.Name, err)
	}
	if err := n.waitDown(ctx, r); err != nil {
		return err
	}
	return n.releaseMemory()
}

func (n Node) waitDown(ctx context.Context, r supervisor.Record) error {
	ctx, cancel := context.WithTimeout(ctx, downTimeout)
	defer cancel()
	for pause := time.Millisecond; r.Guard.Alive(); pause = min(2*pause, 50*time.Millisecond) {
		select {
		case <-ctx.Done():
			return fmt.Errorf("take down %s: processes below %d are left: %w", n.Name, r.Guard.PID, ctx.Err())
		case <-time.After(pause):
		}
	}
	return nil
}

// Freeze stops every process of a node, including its init, with SIGSTOP. The node keeps its
// connections open but does not answer. The error wraps ErrDown if the node is down.
func Freeze(_ context.Context, dir, node string) error {
	return signalNode(dir, node, "freeze", syscall.SIGSTOP)
}

// Thaw undoes Freeze with SIGCONT.
func Thaw(_ context.Context, dir, node string) error {
	return signalNode(dir, node, "thaw", syscall.SIGCONT)
}

func signalNode(dir, node, what string, sig syscall.Signal) error {
	_, n, err := openNode(dir, node)
	if err != nil {
		return err
	}
	r, up := n.record()
	if !up {
		return fmt.Errorf("%s %s: %w; 'understudy dev start %s' brings it up", what, node, ErrDown, node)
	}
	if err := proctree.SignalBelow(r.Guard.PID, sig); err != nil {
		return fmt.Errorf("%s %s: %w", what, node, err)
	}
	return nil
}

// Stop shuts a node down cleanly, as an operator would shut down a host. An active node hands over
// first. Stop does nothing if the node is already down.
func Stop(ctx context.Context, dir, node string) error {
	_, n, err := openNode(dir, node)
	if err != nil {
		return err
	}
	return n.shutDown(ctx)
}

// shutDown stops a node cleanly, and kills it if that takes too long.
func (n Node) shutDown(ctx context.Context) error {
	r, up := n.record()
	if !up {
		return nil
	}
	if !frozen(r) {
		orderly, cancel := context.WithTimeout(ctx, downTimeout)
		defer cancel()
		if err := n.init().Shutdown(orderly); err == nil {
			return n.waitDown(ctx, r)
		}
	}
	return n.killAll(ctx)
}

// Down stops all nodes, checks that no process is left, and deletes the cluster's files. With keep,
// it shuts the nodes down cleanly and keeps their files, so that Up can restart them. It does
// nothing if dir holds no cluster.
func Down(ctx context.Context, dir string, keep bool) error {
	c, err := Open(dir)
	if errors.Is(err, ErrNoCluster) {
		return nil
	}
	if err != nil {
		return err
	}
	failed := []error{c.dropCuts(ctx)}
	failed = append(failed, c.each(func(n Node) error {
		if keep {
			return n.shutDown(ctx)
		}
		return n.killAll(ctx)
	}))
	if err := errors.Join(failed...); err != nil {
		return fmt.Errorf("take down %s: %w", c.Dir, err)
	}
	if err := c.dropCgroups(ctx); err != nil {
		return fmt.Errorf("take down %s: %w", c.Dir, err)
	}
	if keep {
		return nil
	}
	for _, n := range c.Nodes {
		if err := errors.Join(n.unmountDisks(), os.RemoveAll(n.Root)); err != nil {
			return fmt.Errorf("delete %s: %w", n.Name, err)
		}
	}
	if err := os.Remove(filepath.Join(c.Dir, clusterFile)); err != nil {
		return fmt.Errorf("delete dev cluster: %w", err)
	}
	// This fails, and keeps the folder, if it contains other files.
	_ = os.Remove(c.Dir)
	return nil
}

// unmountDisks unmounts the disks that the chaos test has mounted.
func (n Node) unmountDisks() error {
	err := syscall.Unmount(filepath.Join(n.Root, "var/lib"), syscall.MNT_DETACH)
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, syscall.ENOENT) || errors.Is(err, syscall.EPERM) {
		return nil // there are none
	}
	return err
}

// releaseMemory frees the shared memory of a killed PostgreSQL, as a power cut would.
func (n Node) releaseMemory() error {
	servers, err := filepath.Glob(filepath.Join(n.Root, "var/lib/postgresql/*/main*"))
	for _, dir := range servers {
		err = errors.Join(err, pgrepl.ReleaseMemory(dir))
	}
	return err
}

// RunInit runs the init of the node below root. See supervisor.Run.
func RunInit(ctx context.Context, root string) error {
	l := config.Paths(root)
	return supervisor.Run(ctx, supervisor.Options{
		Units: l.Units, Logs: l.Log, Socket: l.InitSocket(), Notify: filepath.Join(l.Run, "notify"), Logger: initLog(),
	})
}

// RunGuard runs the guard of the node below root. argv is the init's command. See supervisor.Guard.
func RunGuard(root, cgroup string, argv []string) error {
	return supervisor.Guard(supervisor.GuardOptions{
		Argv: argv, Record: recordFile(config.Paths(root)), Cgroup: cgroup, Logger: initLog(),
	})
}
