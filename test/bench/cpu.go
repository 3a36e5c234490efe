package bench

import (
	"context"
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

// tick is the unit of CPU times in /proc (USER_HZ), whatever the kernel's tick rate.
const tick = 10 * time.Millisecond

// nodeTimes returns the CPU time of each node, including processes that have exited.
func nodeTimes(info dev.Info) map[string]time.Duration {
	times := map[string]time.Duration{}
	processes := procs.Snapshot()
	for _, n := range info.Nodes {
		for _, pid := range processes.Tree(n.Pids["init"]) {
			stat, _ := procs.Stat(pid) // zero if it has exited
			times[n.Name] += time.Duration(int(stat.UTime+stat.STime)+stat.CUTime+stat.CSTime) * tick
		}
	}
	return times
}
