package chaos

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/test/jobload"
)

// Violation is a broken guarantee.
type Violation struct {
	Kind    string `json:"kind"`
	Message string `json:"message"`
	Round   int    `json:"round"` // in which it was found
	History []Op   `json:"history,omitempty"`
}

// Fault records an injected fault. Times are since the run began.
type Fault struct {
	Round  int           `json:"round"`
	Kind   string        `json:"kind"`
	What   string        `json:"what"`
	Began  time.Duration `json:"began_ns"`
	Ended  time.Duration `json:"ended_ns"`
	Missed string        `json:"missed,omitempty"` // why it was skipped
}

// Round records the effect of a few faults and the recovery from them.
type Round struct {
	Number      int   `json:"round"`
	RecoveredMs int64 `json:"recovered_ms"` // from the heal until the cluster was healthy
	OutageMs    int64 `json:"outage_ms"`    // the longest time without an acknowledged write
}

// Report is the record of a run.
type Report struct {
	Seed     int64          `json:"seed"`
	At       time.Time      `json:"at"`
	Version  string         `json:"version"`
	Nodes    int            `json:"nodes"`
	Seconds  float64        `json:"seconds"`
	Faults   map[string]int `json:"faults"` // number injected, by kind
	Missed   int            `json:"missed"` // faults whose trigger did not occur
	Schedule []Fault        `json:"schedule"`
	Rounds   []Round        `json:"rounds"`

	Jobs *jobload.Result `json:"jobs,omitempty"`

	Operations    int     `json:"operations"`
	Acknowledged  int     `json:"acknowledged"` // writes
	Reads         int     `json:"reads"`
	Indeterminate int     `json:"indeterminate"`
	Refused       int     `json:"refused"`
	Unconfirmed   int     `json:"unconfirmed"`   // commits whose wait for a standby was cancelled
	Exported      int     `json:"exported"`      // acknowledged items in a split's losing partition
	Uploads       int     `json:"uploads"`       // files that a standby confirmed
	ElectedReads  int     `json:"elected_reads"` // reads of the key "elected"
	Epochs        int     `json:"epochs"`        // distinct epochs seen
	WritePeriods  int     `json:"write_periods"` // see periods.Period
	TwoWritersMs  float64 `json:"two_writers"`   // overlap of two primaries

	Violations []Violation `json:"violations"`
	Logs       string      `json:"logs,omitempty"` // where logs are kept after a violation
}

// count fills in the totals from the history.
func (r *Report) count(ops []Op, reads []ElectedRead) {
	r.Operations, r.ElectedReads = len(ops), len(reads)
	for _, o := range ops {
		switch {
		case o.Outcome == Info:
			r.Indeterminate++
			if o.Err == "" {
				r.Unconfirmed++
			}
		case o.Outcome == Fail:
			r.Refused++
		case o.Action == Read:
			r.Reads++
		case o.acknowledged():
			r.Acknowledged++
		}
	}
	epochs := make(map[uint64]bool)
	for _, l := range reads {
		epochs[uint64(l.Epoch)] = true
	}
	list, _ := writePeriods(ops)
	r.Epochs, r.WritePeriods = len(epochs), len(list)
	r.Faults = make(map[string]int)
	for _, f := range r.Schedule {
		if f.Missed != "" {
			r.Missed++
			continue
		}
		r.Faults[f.Kind]++
	}
}

func (r Report) json(w io.Writer) error {
	out := json.NewEncoder(w)
	out.SetIndent("", "  ")
	return out.Encode(r)
}

// print writes the report as text.
func (r Report) print(w io.Writer) {
	fmt.Fprintf(w, "\nseed %d: %.0f s, %d nodes, %d rounds\n", r.Seed, r.Seconds, r.Nodes, len(r.Rounds))
	fmt.Fprintf(w, "  faults         ")
	for i, kind := range slices.Sorted(maps.Keys(r.Faults)) {
		if i > 0 {
			fmt.Fprint(w, ", ")
		}
		fmt.Fprintf(w, "%d %s", r.Faults[kind], kind)
	}
	fmt.Fprintf(w, "; %d missed\n", r.Missed)
	fmt.Fprintf(w, "  operations     %d: %d reads, %d writes acknowledged, %d indeterminate, %d refused\n",
		r.Operations, r.Reads, r.Acknowledged, r.Indeterminate, r.Refused)
	fmt.Fprintf(w, "                 %d commits cancelled, %d exported after splits; %d uploads confirmed\n", r.Unconfirmed, r.Exported, r.Uploads)
	fmt.Fprintf(w, "  active nodes   %d epochs, %d write periods; outside splits, two databases acknowledged writes for %.0f ms\n",
		r.Epochs, r.WritePeriods, r.TwoWritersMs)
	var worst Round
	var slowest Round
	for _, round := range r.Rounds {
		if round.OutageMs > worst.OutageMs {
			worst = round
		}
		if round.RecoveredMs > slowest.RecoveredMs {
			slowest = round
		}
	}
	fmt.Fprintf(w, "  longest outage %d ms in round %d; longest recovery %d ms in round %d\n",
		worst.OutageMs, worst.Number, slowest.RecoveredMs, slowest.Number)
	fmt.Fprintf(w, "  violations     %d\n", len(r.Violations))
	for _, v := range r.Violations {
		fmt.Fprintf(w, "\nVIOLATION in round %d: %s: %s\n", v.Round, v.Kind, v.Message)
		for _, o := range v.History {
			fmt.Fprintf(w, "  %s\n", o)
		}
	}
	if len(r.Violations) > 0 {
		fmt.Fprintf(w, "\nseed %d; logs, history and schedule are kept in %s\n", r.Seed, r.Logs)
	}
}
