package bench

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/test/rig"
)

// Outage holds the results for one kind of fault.
type Outage struct {
	Fault          string             `json:"fault"`
	Title          string             `json:"title"`
	TargetMs       int64              `json:"target_ms,omitempty"`
	WorstMs        int64              `json:"target_worst_ms,omitempty"`
	Others         string             `json:"others,omitempty"`
	Series                            // the longest time without an acknowledgement
	HealthyMs      float64            `json:"healthy_median_ms"`        // until all nodes were healthy
	CPUMs          float64            `json:"cpu_median_ms,omitempty"`  // all nodes, to the first write
	StepsMs        map[string]float64 `json:"steps_median_ms"`          // since the fault
	RaftLeaderRuns int                `json:"raft_leader_runs"`         // active node was Consul's leader
	Moved          int                `json:"active_moved_runs"`        // runs that changed the epoch
	TwoWritersMs   *float64           `json:"two_writers_ms,omitempty"` // of all runs; nil: not checked

	last    string // description of the latest run
	cpu     []time.Duration
	healthy []time.Duration
	steps   map[string][]time.Duration
}

func newOutage(f fault) *Outage {
	return &Outage{Fault: f.Name, Title: f.Title, TargetMs: f.Target.Milliseconds(), WorstMs: f.Worst.Milliseconds(), Others: f.Others,
		steps: make(map[string][]time.Duration), StepsMs: make(map[string]float64)}
}

// stepNames are the steps that the report shows.
var stepNames = []string{history.Detected, history.Elected, history.Locked, history.Promoted, history.Writable}

// measurement is one run of a fault.
type measurement struct {
	gap        probe.Gap
	cpu        time.Duration // zero: not measured
	healthy    time.Duration
	steps      map[string]time.Duration // since the fault
	active     string                   // the active node before the fault
	raft       string                   // the node with Consul's leader before the fault
	moved      bool                     // the epoch has changed
	twoWriters *time.Duration           // nil: not checked
}

func (o *Outage) add(m measurement) {
	if m.raft == m.active {
		o.RaftLeaderRuns++
	}
	if m.moved {
		o.Moved++
	}
	if m.cpu > 0 {
		o.cpu = append(o.cpu, m.cpu)
		o.CPUMs = millis(probe.Median(o.cpu))
	}
	o.Series.add(m.gap.Length())
	o.healthy = append(o.healthy, m.healthy)
	o.HealthyMs = millis(probe.Median(o.healthy))
	for name, d := range m.steps {
		o.steps[name] = append(o.steps[name], d)
		o.StepsMs[name] = millis(probe.Median(o.steps[name]))
	}
	o.last = fmt.Sprintf("%s without a write, %s -> %s, healthy after %s; Consul's leader was %s",
		rig.Millis(m.gap.Length()), m.gap.Before, m.gap.After, rig.Millis(m.healthy), m.raft)
	if m.twoWriters != nil {
		if o.TwoWritersMs == nil {
			o.TwoWritersMs = new(float64)
		}
		*o.TwoWritersMs += millis(*m.twoWriters)
	}
}

func printOutages(w io.Writer, outages []Outage) {
	fmt.Fprintf(w, "\nlongest time without an acknowledged write; synchronous replication is on\n\n")
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "FAULT\tRUNS\tMEDIAN\tMIN\tMAX\tTARGET\tTWO WRITERS\tHEALTHY\tMOVED\tCONSUL LEADER")
	for _, o := range outages {
		target, two := "-", "-"
		if o.TargetMs > 0 {
			target = ms(float64(o.TargetMs))
		}
		if o.WorstMs > 0 {
			target += ", worst " + ms(float64(o.WorstMs))
		}
		if o.TwoWritersMs != nil {
			two = ms(*o.TwoWritersMs)
		}
		runs := len(o.Ms)
		fmt.Fprintf(t, "%s\t%s\t%s\t%s\t%s\t%d of %d\t%d of %d\n", o.Fault, o.row(), target, two, ms(o.HealthyMs), o.Moved, runs, o.RaftLeaderRuns, runs)
	}
	t.Flush()
	fmt.Fprintf(w, "TWO WRITERS: total time in which two databases acknowledged writes; the target is 0. HEALTHY: time from the start of the fault\n")
	fmt.Fprintf(w, "until all nodes were healthy. MOVED: runs that changed the epoch. CONSUL LEADER: runs in which it was on the active node.\n")
	fmt.Fprintf(w, "\nmedian time from the fault to each step, and processor time of the cluster until the first write\n\n")
	fmt.Fprintf(t, "FAULT\t%s\tCPU\n", strings.ToUpper(strings.Join(stepNames, "\t")))
	for _, o := range outages {
		line := o.Fault
		for _, name := range stepNames {
			cell := "-"
			if d, ok := o.StepsMs[name]; ok {
				cell = ms(d)
			}
			line += "\t" + cell
		}
		if o.CPUMs > 0 {
			line += "\t" + ms(o.CPUMs)
		}
		fmt.Fprintln(t, line)
	}
	t.Flush()
	fmt.Fprintf(w, "\nother systems, with a lighter client on a similar machine: defaults / best tuning found\n\n")
	for _, o := range outages {
		if o.Others != "" {
			fmt.Fprintf(t, "%s\t%s\n", o.Fault, o.Others)
		}
	}
	t.Flush()
}
