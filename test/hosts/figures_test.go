package hosts

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/test/rig"
)

var report = flag.String("report", "", "write the figures to this file with .txt, and with .json")

// targets are the goals for the median outage that a client of the load balancer sees.
var targets = map[string]time.Duration{
	"PostgreSQL crashes": time.Second,
	"power cut":          4 * time.Second,
	"hand-over":          800 * time.Millisecond,
	addressDelay:         addressTarget,
}

const addressDelay = "extra for a client of the address"

// figures holds the client's outages and the hosts' resource usage.
type figures struct {
	h *testCluster
	w *probe.Writer

	names  []string
	series map[string][]time.Duration
	costs  []cost
}

// cost is the resource usage of an idle unit.
type cost struct {
	Unit    string  `json:"unit"`
	CPU     float64 `json:"cpu_percent"` // of one core
	Private float64 `json:"private_mib"` // memory that it does not share
}

func (r *figures) add(name string, took time.Duration) {
	if r.series == nil {
		r.series = map[string][]time.Duration{}
	}
	if r.series[name] == nil {
		r.names = append(r.names, name)
	}
	r.series[name] = append(r.series[name], took)
	r.h.logf("%s: %d ms", name, took.Milliseconds())
}

// outage records the client's longest time without an acknowledgement, from before a fault until
// the cluster is healthy again.
func (r *figures) outage(name string, happens func(before rig.Status)) {
	r.h.t.Helper()
	before := r.h.healthy()
	began := time.Now()
	happens(before)
	r.h.healthy()
	r.waitForWrite()
	r.add(name, r.w.Journal().Longest(began, time.Now()).Length())
}

// outageWithoutFailover is outage for a fault that must not change the active node.
func (r *figures) outageWithoutFailover(name string, happens func()) {
	r.h.t.Helper()
	r.outage(name, func(before rig.Status) {
		happens()
		if after := r.h.healthy(); after.Epoch != before.Epoch {
			r.h.t.Errorf("%s: the epoch changed from %d to %d, want no failover", name, before.Epoch, after.Epoch)
		}
	})
}

// waitForWrite waits for the next acknowledged write.
func (r *figures) waitForWrite() {
	r.h.t.Helper()
	now := time.Now()
	r.h.waitFor("a write is acknowledged", func() error {
		if last := r.w.Last(); last.Sent.Before(now) {
			return fmt.Errorf("the last one was %d, sent at %s", last.ID, last.Sent.Format(time.StampMilli))
		}
		return nil
	})
}

// idleFor is how long the idle cluster is measured.
const idleFor = 20 * time.Second

// measureIdle measures the resource usage of a standby's daemons while no client writes.
func (r *figures) measureIdle() {
	r.h.t.Helper()
	name := r.h.healthy().Standbys()[0]
	const sample = `for u in %s; do p=$(systemctl show --property=MainPID --value $u); echo $u $(awk '{print $14+$15}' /proc/$p/stat) $(sudo awk '/^Private/ {s+=$2} END {print s}' /proc/$p/smaps_rollup); done`
	text := fmt.Sprintf(sample, strings.Join(packaging.Daemons(), " "))
	before := r.h.script(name, text)
	time.Sleep(idleFor)
	after := r.h.script(name, text)
	for i, unit := range packaging.Daemons() {
		const ticks = 100 // per second, in /proc/PID/stat
		was, _ := usage(r.h.t, unit, before, i)
		is, kib := usage(r.h.t, unit, after, i)
		r.costs = append(r.costs, cost{unit, (is - was) / ticks / idleFor.Seconds() * 100, kib / 1024})
	}
}

// usage parses one unit's line of a usage sample.
func usage(t *testing.T, unit, sample string, line int) (ticks, kib float64) {
	t.Helper()
	var of string
	if lines := strings.Split(sample, "\n"); line < len(lines) {
		if _, err := fmt.Sscan(lines[line], &of, &ticks, &kib); err == nil && of == unit && kib > 0 {
			return ticks, kib
		}
	}
	t.Fatalf("cannot parse the resource usage of %s: %q", unit, sample)
	return 0, 0
}

// write reports the figures.
func (r *figures) write() {
	r.h.t.Helper()
	type row struct {
		What   string `json:"what"`
		Runs   int    `json:"runs"`
		Median int64  `json:"median_ms"`
		Worst  int64  `json:"worst_ms"`
		Target int64  `json:"target_ms,omitempty"`
	}
	j := r.w.Journal()
	var output struct {
		Version      string `json:"version"`
		Rows         []row  `json:"figures"`
		Costs        []cost `json:"at_rest"`
		Acknowledged int    `json:"acknowledged"`
	}
	output.Version, output.Costs, output.Acknowledged = strings.TrimSpace(r.h.script("alpha", "understudy --version")), r.costs, len(j.Acks)
	var text strings.Builder
	fmt.Fprintf(&text, "longest time without an acknowledged write, through HAProxy on a machine of its own\n\n")
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "WHAT\tRUNS\tMEDIAN\tWORST\tTARGET")
	for _, name := range r.names {
		median, worst := probe.Median(r.series[name]).Milliseconds(), slices.Max(r.series[name]).Milliseconds()
		target := "-"
		if t := targets[name]; t > 0 {
			target = fmt.Sprintf("%d ms", t.Milliseconds())
		}
		output.Rows = append(output.Rows, row{name, len(r.series[name]), median, worst, targets[name].Milliseconds()})
		fmt.Fprintf(table, "%s\t%d\t%d ms\t%d ms\t%s\n", name, len(r.series[name]), median, worst, target)
	}
	table.Flush()
	fmt.Fprintf(&text, "\n%d writes acknowledged, %d indeterminate\n\n", len(j.Acks), len(j.Indeterminate))
	fmt.Fprintln(table, "IDLE UNIT\tCPU\tMEMORY")
	for _, c := range r.costs {
		fmt.Fprintf(table, "%s\t%.1f%%\t%.0f MiB\n", c.Unit, c.CPU, c.Private)
	}
	table.Flush()
	r.h.log(text.String())
	if *report == "" {
		return
	}
	data, err := json.MarshalIndent(output, "", "  ")
	must(r.h.t, err)
	must(r.h.t, writeText(*report+".txt", text.String()))
	must(r.h.t, writeText(*report+".json", string(data)+"\n"))
}

func writeText(file, text string) error { return os.WriteFile(file, []byte(text), 0o644) }
