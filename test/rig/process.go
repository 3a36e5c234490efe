package rig

import "github.com/prometheus/procfs"

// ProcessStat returns the state and the resource usage of a process.
func ProcessStat(pid int) (procfs.ProcStat, error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return procfs.ProcStat{}, err
	}
	return p.Stat()
}
