package procs

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
)

// Table maps the PIDs of this machine to their processes.
type Table map[int]procfs.ProcStat

// Snapshot reads all processes. It may miss one that is forked meanwhile.
func Snapshot() Table {
	all, _ := procfs.AllProcs() // Run has checked that /proc is there
	table := make(Table, len(all))
	for _, p := range all {
		if stat, err := p.Stat(); err == nil {
			table[p.PID] = stat
		}
	}
	return table
}

// Tree returns root and all its descendants, parents first. It omits zombies.
func (t Table) Tree(root int) []int {
	children := make(map[int][]int)
	for _, pid := range slices.Sorted(maps.Keys(t)) {
		children[t[pid].PPID] = append(children[t[pid].PPID], pid)
	}
	tree := []int{root}
	for i := 0; i < len(tree); i++ {
		tree = append(tree, children[tree[i]]...)
	}
	return slices.DeleteFunc(tree, func(pid int) bool { return t[pid].State == "Z" })
}

// SignalTree sends a signal to root and all its descendants, except the caller. A process may fork
// meanwhile, so it repeats SIGSTOP and SIGKILL until all have stopped or died.
func SignalTree(root int, sig syscall.Signal) error {
	for round := range 100 {
		time.Sleep(time.Duration(round) * time.Millisecond)
		table, sent := Snapshot(), false
		for _, pid := range table.Tree(root) {
			if pid == os.Getpid() || table[pid].State == "T" && sig == syscall.SIGSTOP {
				continue
			}
			err := syscall.Kill(pid, sig)
			if err != nil && !errors.Is(err, syscall.ESRCH) {
				return fmt.Errorf("signal process %d: %w", pid, err)
			}
			sent = sent || err == nil
		}
		if !sent || sig != syscall.SIGSTOP && sig != syscall.SIGKILL {
			return nil
		}
	}
	return fmt.Errorf("processes below %d do not react to %s", root, sig)
}

// Process identifies a process, even after its PID has been reused.
type Process struct {
	PID     int    `json:"pid"`
	Started uint64 `json:"started"` // ticks since boot
}

// Alive reports whether the process has not exited.
func (p Process) Alive() bool {
	s, err := Stat(p.PID)
	return err == nil && s.Starttime == p.Started && s.State != "Z"
}

// Frozen reports whether SIGSTOP has stopped the process.
func (p Process) Frozen() bool {
	s, err := Stat(p.PID)
	return err == nil && s.State == "T"
}

// Stat returns the state and the resource usage of a process.
func Stat(pid int) (procfs.ProcStat, error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return procfs.ProcStat{}, err
	}
	return p.Stat()
}
