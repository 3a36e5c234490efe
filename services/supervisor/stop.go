package supervisor

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/services"
	"github.com/understudy-ha/understudy/services/proctree"
	"github.com/understudy-ha/understudy/services/unitfile"
)

// group tracks the processes of a unit: the started process, its descendants, and their orphans.
type group struct {
	sup *Supervisor

	mu      sync.Mutex
	lead    int // PID of the started process; 0 after its exit
	orphans []proctree.Process
}

// run starts the leading process.
func (g *group) run(l launch) (child, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	c, err := g.sup.processes.run(l)
	if err == nil {
		g.lead = c.pid
	}
	return c, err
}

// claimOrphans must be called after the leading process has been reaped. Its children now belong to
// the init, so the group claims those that no other unit has.
func (g *group) claimOrphans(c child) {
	g.sup.adopting.Lock()
	defer g.sup.adopting.Unlock()
	g.mu.Lock()
	g.lead = 0
	g.mu.Unlock()
	table, err := proctree.Snapshot()
	if err != nil {
		g.sup.log.Error("look for orphans", "error", err)
		return
	}
	for _, pid := range table.Children(syscall.Getpid()) {
		p := table[pid]
		// A process in the session of another unit's leading process belongs to that unit.
		others := p.Session != c.pid && g.sup.processes.isChild(p.Session)
		if p.State == 'Z' || others || g.sup.processes.isChild(pid) || g.sup.claimed(p) {
			continue
		}
		g.mu.Lock()
		g.orphans = append(g.orphans, p)
		g.mu.Unlock()
	}
}

// claimed reports whether an orphan already belongs to a unit.
func (s *Supervisor) claimed(p proctree.Process) bool {
	s.mu.Lock()
	all := slices.Collect(maps.Values(s.services))
	s.mu.Unlock()
	return slices.ContainsFunc(all, func(svc *service) bool {
		svc.group.mu.Lock()
		defer svc.group.mu.Unlock()
		return slices.ContainsFunc(svc.group.orphans, func(o proctree.Process) bool {
			return o.PID == p.PID && o.Started == p.Started
		})
	})
}

// living returns all processes of the group, parents first.
func (g *group) living() []int {
	table, err := proctree.Snapshot()
	if err != nil {
		g.sup.log.Error("look for processes", "error", err)
		return nil
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	var roots []int
	if g.lead != 0 {
		roots = append(roots, g.lead)
	}
	g.orphans = slices.DeleteFunc(g.orphans, func(o proctree.Process) bool {
		p, ok := table[o.PID]
		return !ok || p.Started != o.Started || p.State == 'Z'
	})
	for _, o := range g.orphans {
		roots = append(roots, o.PID)
	}
	var pids []int
	for _, root := range roots {
		pids = append(append(pids, root), table.Descendants(root)...)
	}
	return pids
}

func (g *group) any() bool { return len(g.living()) > 0 }

// signal sends a signal to the whole group.
func (g *group) signal(sig syscall.Signal) {
	for _, pid := range g.living() {
		send(pid, sig)
	}
}

// send sends a signal. Like systemd, it also wakes a stopped process so that it can react.
func send(pid int, sig syscall.Signal) {
	if syscall.Kill(pid, sig) == nil && sig != syscall.SIGKILL && sig != syscall.SIGCONT && sig != syscall.SIGSTOP {
		_ = syscall.Kill(pid, syscall.SIGCONT)
	}
}

// terminate stops a unit whose leading process is alive. It sends KillSignal, and FinalKillSignal
// after TimeoutStop. It returns when no process is left, or when the final signal has timed out
// too.
func (s *service) terminate(spec unitfile.Unit, c child) string {
	s.setState(services.SubStop, c.pid, services.ResultSuccess)
	if spec.KillMode == "mixed" {
		send(c.pid, spec.KillSignal)
	} else {
		s.group.signal(spec.KillSignal)
	}
	result := services.ResultSuccess
	select {
	case status := <-c.died:
		result = resultOf(status)
	case <-limit(spec.TimeoutStop):
		result = services.ResultTimeout
		s.setState(services.SubFinal, c.pid, result)
		s.group.signal(spec.FinalKillSignal)
		select {
		case <-c.died:
		case <-limit(spec.TimeoutStop):
			return result
		}
	}
	s.group.claimOrphans(c)
	if !s.group.end(spec, true) {
		result = services.ResultTimeout
	}
	return result
}

// end stops the processes that remain after the leading process has exited, and reports whether it
// succeeded. signalled means that the group has already received KillSignal.
func (g *group) end(spec unitfile.Unit, signalled bool) bool {
	if !g.any() {
		return true
	}
	if spec.KillMode == "control-group" {
		if !signalled {
			g.signal(spec.KillSignal)
		}
		if g.waitEmpty(spec.TimeoutStop) {
			return true
		}
	}
	g.signal(spec.FinalKillSignal)
	return g.waitEmpty(spec.TimeoutStop)
}

// waitEmpty waits up to timeout, and reports whether the group has become empty.
func (g *group) waitEmpty(timeout time.Duration) bool {
	expired := limit(timeout)
	for pause := time.Millisecond; g.any(); pause = min(2*pause, 50*time.Millisecond) {
		select {
		case <-expired:
			return !g.any()
		case <-time.After(pause):
		}
	}
	return true
}

// limit is like time.After, except that 0 never fires.
func limit(d time.Duration) <-chan time.Time {
	if d == 0 {
		return nil
	}
	return time.After(d)
}

// resultOf converts a wait status to a services.State.Result. As in systemd, death by SIGHUP,
// SIGINT, SIGTERM or SIGPIPE counts as success.
func resultOf(status syscall.WaitStatus) string {
	switch {
	case status.Exited() && status.ExitStatus() == 0:
		return services.ResultSuccess
	case status.Exited():
		return services.ResultExit
	}
	switch status.Signal() {
	case syscall.SIGHUP, syscall.SIGINT, syscall.SIGTERM, syscall.SIGPIPE:
		return services.ResultSuccess
	}
	return services.ResultSignal
}

func describe(status syscall.WaitStatus) string {
	if status.Exited() {
		return fmt.Sprintf("exited with status %d", status.ExitStatus())
	}
	return fmt.Sprintf("ended by signal %d (%s)", status.Signal(), status.Signal())
}
