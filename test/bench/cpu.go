package bench

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/drill/probe"
)

// meterOutage measures the cluster's CPU time from now until a node other than active acknowledges
// a write. result returns zero if that has not happened yet.
func (b *bench) meterOutage(ctx context.Context, w *probe.Writer, active string) (result func() time.Duration) {
	info, _ := dev.Describe(ctx, b.Dir) // without nodes the result is zero
	before, began := nodeTimes(info), time.Now()
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan time.Duration, 1)
	go func() {
		var used time.Duration
		if waitForOther(ctx, w, active, began) == nil {
			for node, after := range nodeTimes(info) {
				used += max(0, after-before[node]) // a killed node counts as zero
			}
		}
		done <- used
	}()
	return func() time.Duration {
		cancel()
		return <-done
	}
}

// nodeTimes returns the CPU time of each node, including processes that have exited.
func nodeTimes(info dev.Info) map[string]time.Duration {
	times := map[string]time.Duration{}
	processes := procs.Snapshot()
	for _, n := range info.Nodes {
		for _, pid := range processes.Tree(n.Pids["init"]) {
			times[n.Name] += timeWithChildren(pid)
		}
	}
	return times
}

// timeWithChildren adds utime, stime, cutime and cstime: fields 14 to 17 of /proc/PID/stat.
func timeWithChildren(pid int) (sum time.Duration) {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	fields := strings.Fields(string(stat[strings.LastIndex(string(stat), ")")+1:]))
	if len(fields) < 15 {
		return 0 // the process has exited
	}
	for _, field := range fields[11:15] {
		ticks, _ := strconv.Atoi(field)
		sum += time.Duration(ticks) * time.Second / ticksPerSecond
	}
	return sum
}
