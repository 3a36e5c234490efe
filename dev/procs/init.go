package procs

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/gofrs/flock"
	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/services"
)

// The signals that end an init. It exits only after all processes of its node have.
const (
	Shutdown = syscall.SIGTERM // notify the inhibitors, then stop the units in order
	PowerCut = syscall.SIGUSR1 // kill all processes at once
)

// inhibitMax is how long inhibitors may delay a shutdown.
const inhibitMax = 10 * time.Second

// Options configure Run.
type Options struct {
	List   List
	Logs   string // folder; each unit's output goes to NAME.log
	Socket string // the socket that services.Exec connects to
	Record string // the file in which the init stores its Process
}

// node is the state of a running init.
type node struct {
	Options

	killing sync.Mutex // held by killOrphans

	mu         sync.Mutex // also guards the fields of the units
	units      map[string]*unit
	waitedFor  map[int]bool  // the children that some goroutine waits for; all others are orphans
	changed    chan struct{} // closed and replaced when the state of a unit changes
	inhibitors []net.Conn
	closing    bool // no unit may start
}

// Run starts the enabled units and serves the socket, until it gets Shutdown or PowerCut. It takes
// over the signals and the children of this process, which must exit when Run returns.
func Run(opts Options) error {
	lock := flock.New(opts.Record + ".lock")
	if locked, err := lock.TryLock(); !locked {
		return errors.Join(errors.New("cannot lock the node; is it up already?"), err)
	}
	defer lock.Close()
	// Orphans become children of the init, so that no process escapes from the node.
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("become the reaper of orphans: %w", err)
	}
	// Units would inherit signals that "nohup" or a shell's "&" ignores. A handler resets them.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT)
	syscall.Umask(0o022)
	shutdown, end := make(chan os.Signal, 1), make(chan os.Signal, 1)
	signal.Notify(shutdown, Shutdown)
	signal.Notify(end, PowerCut)

	self, err := Stat(os.Getpid())
	if err != nil {
		return err
	}
	if err := statefile.WriteMode(opts.Record, Process{self.PID, self.Starttime}, 0o644); err != nil {
		return err
	}
	listener, err := net.Listen("unix", opts.Socket)
	if err != nil {
		return err
	}
	defer listener.Close()
	if err := os.Chmod(opts.Socket, 0o600); err != nil {
		return err
	}
	n := &node{Options: opts, units: map[string]*unit{}, waitedFor: map[int]bool{}, changed: make(chan struct{})}
	go n.serve(listener)
	go n.applyToAll(services.OpStart, true, false)
	go func() {
		sig := <-shutdown
		n.shutDown()
		end <- sig
	}()
	sig := <-end
	n.mu.Lock() // for good: nothing starts any more
	err = SignalTree(self.PID, syscall.SIGKILL)
	for reap(-1) {
	}
	slog.Info("init is down", "signal", sig)
	return err
}

// reap waits for a child to exit, or for any child if pid is -1. It reports whether there was one.
func reap(pid int) bool {
	for {
		if _, err := syscall.Wait4(pid, nil, 0, nil); !errors.Is(err, syscall.EINTR) {
			return err == nil
		}
	}
}

// shutDown waits for the inhibitors, so that an active node hands over. Then it stops all units.
func (n *node) shutDown() {
	n.mu.Lock()
	inhibitors := n.inhibitors
	n.mu.Unlock()
	deadline := time.Now().Add(inhibitMax)
	for _, conn := range inhibitors {
		_ = conn.SetDeadline(deadline)
		_ = json.NewEncoder(conn).Encode(services.Response{})
		_, _ = io.Copy(io.Discard, conn) // until the client disconnects
	}
	n.mu.Lock()
	n.closing = true
	n.mu.Unlock()
	n.applyToAll(services.OpStop, false, true)
}

// applyToAll starts the enabled units, or stops all units. It takes the stages one after the other,
// and the units of a stage concurrently. A stage is a value of Spec.Early.
func (n *node) applyToAll(op services.Op, stages ...bool) {
	for _, early := range stages {
		var wg sync.WaitGroup
		for _, name := range n.List.names() {
			wanted := op == services.OpStop || exists(n.List.file(name, ".enabled"))
			if spec, _ := n.List.Load(name); wanted && spec.Early == early {
				wg.Go(func() { _ = n.unit(name).ask(op) }) // the unit logs its failure
			}
		}
		wg.Wait()
	}
}

// unit returns the named unit, and creates it on first use.
func (n *node) unit(name string) *unit {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.units[name] == nil {
		n.units[name] = &unit{
			node: n, name: name, requests: make(chan request),
			state: services.State{Active: cluster.No, Sub: services.SubDead},
		}
		go n.units[name].loop()
	}
	return n.units[name]
}

// states returns the states of all units, and a channel that is closed when they are out of date.
func (n *node) states() (services.Response, <-chan struct{}) {
	var units []*unit
	for _, name := range n.List.names() {
		units = append(units, n.unit(name))
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	states := make(map[string]services.State)
	for _, u := range units {
		states[u.name] = u.state
	}
	if n.closing {
		states[services.ShutdownTarget] = services.State{Active: cluster.No, Sub: services.SubDead, Queued: true}
	}
	return services.Response{States: states}, n.changed
}

func (n *node) serve(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		go n.answer(conn)
	}
}

func (n *node) answer(conn net.Conn) {
	defer conn.Close()
	var r services.Request
	if json.NewDecoder(conn).Decode(&r) != nil {
		return
	}
	out := json.NewEncoder(conn)
	switch {
	case r.Op == services.OpWatch:
		for states, changed := n.states(); out.Encode(states) == nil; states, changed = n.states() {
			<-changed
		}
	case r.Op == services.OpStates:
		states, _ := n.states()
		_ = out.Encode(states)
	case r.Op == services.OpInhibit:
		n.mu.Lock()
		n.inhibitors = append(n.inhibitors, conn)
		n.mu.Unlock()
		slog.Info("shutdown inhibitor registered")
		_, _ = io.Copy(io.Discard, conn)
	case !exists(n.List.file(r.Unit, ".json")):
		_ = out.Encode(services.Response{UnknownUnit: true})
	case r.Op == services.OpDefinition:
		spec, _ := n.List.Load(r.Unit) // a start reports what is wrong with it
		d := services.Definition{Enabled: exists(n.List.file(r.Unit, ".enabled")), Command: spec.Command}
		_ = out.Encode(services.Response{Definition: d})
	default:
		var response services.Response
		if err := n.apply(r); err != nil {
			response.Error = err.Error()
		}
		_ = out.Encode(response)
	}
}

// apply carries out a request for one unit.
func (n *node) apply(r services.Request) error {
	switch r.Op {
	case services.OpStart, services.OpStop:
		return n.unit(r.Unit).ask(r.Op)
	case services.OpRestart:
		if err := n.unit(r.Unit).ask(services.OpStop); err != nil {
			return err
		}
		return n.unit(r.Unit).ask(services.OpStart)
	case services.OpKill:
		n.unit(r.Unit).signal(r.Signal)
		return nil
	case services.OpEnable:
		return n.List.Enable(r.Unit)
	case services.OpDisable:
		return os.RemoveAll(n.List.file(r.Unit, ".enabled"))
	}
	return errors.New("unknown operation")
}

// killOrphans kills what an exited process has left behind, and waits until it is gone. A process
// group would not do, because each backend of PostgreSQL has its own. So it takes the orphans of
// all units, and a unit cannot put a program into the background.
func (n *node) killOrphans() {
	n.killing.Lock() // another call may be waiting for these very orphans
	defer n.killing.Unlock()
	for {
		table, self := Snapshot(), os.Getpid()
		var orphans []int
		n.mu.Lock()
		for pid, p := range table {
			if p.PPID == self && !n.waitedFor[pid] {
				n.waitedFor[pid], orphans = true, append(orphans, pid)
				_ = syscall.Kill(pid, syscall.SIGKILL)
			}
		}
		n.mu.Unlock()
		if len(orphans) == 0 {
			return
		}
		for _, pid := range orphans { // their children are the orphans of the next round
			reap(pid)
			n.mu.Lock()
			delete(n.waitedFor, pid)
			n.mu.Unlock()
		}
	}
}
