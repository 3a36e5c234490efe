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

	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl"
)

// Timeouts for a node to start, to stop, and to answer a call.
const (
	upTimeout   = 30 * time.Second
	downTimeout = 30 * time.Second
	callTimeout = 5 * time.Second
)

// pollEvery is how often we check whether a node has started or stopped.
const pollEvery = 5 * time.Millisecond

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
	ctx, cancel := context.WithTimeout(ctx, upTimeout)
	defer cancel()
	var exited <-chan error // nil if the node is up already
	var err error
	if _, up := n.process(); !up {
		if exited, err = c.boot(n); err != nil {
			return fmt.Errorf("start %s: %w", n.Name, err)
		}
	}
	err = wait.Until(ctx, pollEvery, func() (bool, error) {
		if len(exited) > 0 {
			return false, errors.Join(errors.New("it has exited"), <-exited)
		}
		_, err := n.init().States(ctx)
		return err == nil, nil
	})
	if err != nil {
		return fmt.Errorf("start %s: its init does not answer: %w; see %s", n.Name, err, n.initLog())
	}
	return nil
}

func (n Node) initLog() string { return filepath.Join(n.layout().Log, "init.log") }

// boot empties a node's /run, and starts its init in the node's control group.
func (c *Cluster) boot(n Node) (exited <-chan error, err error) {
	if err := errors.Join(os.RemoveAll(filepath.Join(n.Root, "run")), makeRun(n.layout())); err != nil {
		return nil, err
	}
	out, err := os.OpenFile(n.initLog(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, err
	}
	defer out.Close()
	init := exec.Command(filepath.Join(c.Bin, "understudy"), "dev", "init", "--root", n.Root)
	init.Stdout, init.Stderr, init.Dir = out, out, "/"
	init.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if dir := c.cgroup(n); dir != "" {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return nil, err
		}
		group, err := os.Open(dir)
		if err != nil {
			return nil, err
		}
		defer group.Close()
		init.SysProcAttr.UseCgroupFD, init.SysProcAttr.CgroupFD = true, int(group.Fd())
	}
	if err := init.Start(); err != nil {
		return nil, err
	}
	result := make(chan error, 1)
	go func() { result <- init.Wait() }()
	return result, nil
}

// All is the component that stands for a whole node.
const All = "all"

// Kill sends SIGKILL to all processes of one component of a node: postgres, a daemon or a unit. The
// node's init then restarts the component.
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
	verb := "signal"
	if sig == syscall.SIGKILL {
		verb = "kill"
	}
	n, init, err := openRunning(dir, node, verb+" "+component+" on")
	if err != nil {
		return err
	}
	if init.Frozen() {
		return fmt.Errorf("%s %s on %s: the node is frozen; run 'understudy dev thaw %s' first, or kill all", verb, component, node, node)
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := n.init().Kill(ctx, unitOf(component), sig); err != nil {
		return fmt.Errorf("%s %s on %s: %w", verb, component, node, err)
	}
	return nil
}

// openRunning returns a node and its init. If the node is down, the error begins with what.
func openRunning(dir, node, what string) (Node, procs.Process, error) {
	_, n, err := openNode(dir, node)
	if err != nil {
		return n, procs.Process{}, err
	}
	init, up := n.process()
	if !up {
		err = fmt.Errorf("%s %s: %w; 'understudy dev start %s' brings it up", what, node, ErrDown, node)
	}
	return n, init, err
}

// killAll simulates a power cut.
func (n Node) killAll(ctx context.Context) error {
	init, up := n.process()
	if !up {
		return nil
	}
	if err := n.end(ctx, init, procs.PowerCut); err != nil {
		return err
	}
	return n.releaseMemory()
}

// end signals the init of a node, and waits until it has exited. It is the last process to exit.
func (n Node) end(ctx context.Context, init procs.Process, sig syscall.Signal) error {
	ctx, cancel := context.WithTimeout(ctx, downTimeout)
	defer cancel()
	if err := syscall.Kill(init.PID, sig); err != nil && init.Alive() {
		return fmt.Errorf("take down %s: %w", n.Name, err)
	}
	_ = syscall.Kill(init.PID, syscall.SIGCONT) // it may be frozen
	if err := wait.Until(ctx, pollEvery, func() (bool, error) { return !init.Alive(), nil }); err != nil {
		return fmt.Errorf("take down %s: processes below %d are left: %w", n.Name, init.PID, err)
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
	_, init, err := openRunning(dir, node, what)
	if err != nil {
		return err
	}
	if err := procs.SignalTree(init.PID, sig); err != nil {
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
	if init, up := n.process(); up && !init.Frozen() && n.end(ctx, init, procs.Shutdown) == nil {
		return nil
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
