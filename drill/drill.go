// Package drill rehearses a failover on a running cluster. It hands over to a standby and back
// while a probe writes. It reports the longest time without an acknowledged write, and whether any
// acknowledged write was lost.
package drill

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Nodes is the API of the cluster's members.
type Nodes interface {
	Report(ctx context.Context, n cluster.Node) (cluster.Report, error)
	SetActive(ctx context.Context, active cluster.Node, in api.SetActiveRequest) error
	// Drill creates or drops the writer's schema.
	Drill(ctx context.Context, active cluster.Node, open bool) error
}

// Registry reads the cluster's state and history from Consul.
type Registry interface {
	View(ctx context.Context) (cluster.View, error)
	Events(ctx context.Context, since time.Time) ([]cluster.Event, error)
}

// Options configure a drill.
type Options struct {
	Nodes    Nodes
	Registry Registry
	// DSN returns the writer's connection string for a node.
	DSN  func(cluster.Node) string
	To   string // the node that takes over; empty: the best standby
	Why  string // for the history
	Step func(name string, done bool, err error)
}

const (
	steadyPeriod   = time.Second      // how long to write before and after each hand-over
	dropTimeout    = 30 * time.Second // for dropping the schema
	verifyTimeout  = time.Minute
	pollInterval   = 20 * time.Millisecond
	connectTimeout = time.Second
	writeTimeout   = 10 * time.Second
)

// ErrLost means that an acknowledged write is missing after the drill.
var ErrLost = errors.New("acknowledged writes are lost")

// Leg is one hand-over of a drill.
type Leg struct {
	From      string         `json:"from"`
	To        string         `json:"to"`
	OutageMs  int64          `json:"outage_ms"`  // longest time without an acknowledged write
	StandbyMs int64          `json:"standby_ms"` // until From could have taken over again
	Record    history.Change `json:"record"`
}

// Report is the result of a drill.
type Report struct {
	Began         time.Time       `json:"began"`
	Legs          []Leg           `json:"legs"` // to the standby, and back
	Written       int             `json:"written"`
	Acknowledged  int             `json:"acknowledged"`
	Indeterminate int             `json:"indeterminate"` // writes with an unknown outcome
	Lost          int             `json:"lost"`          // acknowledged, but missing on a node
	Checked       []probe.Finding `json:"checked"`       // active node first; empty if not verified
}

// run is a drill in progress.
type run struct {
	Options
	report Report
	writer *probe.Writer
}

// Run performs a drill. It refuses to start if either hand-over would be refused. It always drops
// the schema that it creates, even when ctx ends, but then it does not hand back.
//
// The report covers what was done, even after an error. The error wraps ErrLost if writes were
// lost.
func Run(ctx context.Context, o Options) (Report, error) {
	r := &run{Options: o, report: Report{Began: time.Now()}}
	view, from, err := r.readActive(ctx)
	if err != nil {
		return r.report, err
	}
	to, err := r.choose(ctx, view, from)
	if err != nil {
		return r.report, fmt.Errorf("the drill is refused: %w", err)
	}
	err = r.step("create a schema for the writer on "+from.Name, func() error { return o.Nodes.Drill(ctx, from, true) })
	if err == nil {
		err = r.perform(ctx, view, from, to)
	}
	return r.report, errors.Join(err, r.step("drop the schema", func() error { return r.dropSchema(ctx) }))
}

func (r *run) step(name string, do func() error) error {
	r.Step(name, false, nil)
	err := do()
	r.Step(name, true, err)
	return err
}

// readActive returns the cluster's state and its active node.
func (r *run) readActive(ctx context.Context) (v cluster.View, active cluster.Node, err error) {
	if v, err = r.Registry.View(ctx); err != nil {
		return v, active, err
	}
	active, ok := v.Nodes[v.Leader.Node]
	if !ok || !v.Leader.Held || !v.Leader.Ready {
		return v, active, errors.New("no node is active; see 'understudy cluster nodes list'")
	}
	return v, active, nil
}

// choose returns the node that takes over. It fails if either hand-over would be refused.
func (r *run) choose(ctx context.Context, v cluster.View, from cluster.Node) (cluster.Node, error) {
	none := cluster.Node{}
	if v.Paused() {
		return none, errors.New("the cluster is paused; run 'understudy cluster resume' first")
	}
	if m := v.Maintenance(); m != nil {
		return none, fmt.Errorf("%s; run 'understudy cluster maintenance off' first", m)
	}
	if err := r.checkCanReturn(ctx, v, from); err != nil {
		return none, err
	}
	names := election.ByPreference(v, slices.DeleteFunc(v.Managers(), func(n string) bool { return n == from.Name }))
	if r.To != "" {
		names = []string{r.To}
	}
	var refused []error
	for _, name := range names {
		err := r.Nodes.SetActive(ctx, from, api.SetActiveRequest{Node: name, Check: true})
		if err == nil {
			return v.Nodes[name], nil
		}
		refused = append(refused, err)
	}
	if len(refused) == 0 {
		return none, fmt.Errorf("%s is the only manager", from.Name)
	}
	return none, errors.Join(refused...)
}

// checkCanReturn returns an error if the active node could not become active again.
func (r *run) checkCanReturn(ctx context.Context, v cluster.View, from cluster.Node) error {
	if v.Options(from.Name).Bool("no_failover") {
		return fmt.Errorf("%s has no_failover set, so it could not become active again", from.Name)
	}
	report, err := r.Nodes.Report(ctx, from)
	if err == nil && report.NotReady != "" {
		err = fmt.Errorf("%s could not become active again: %s", from.Name, report.NotReady)
	}
	return err
}

// perform writes, hands over and back, and verifies every row.
func (r *run) perform(ctx context.Context, v cluster.View, from, to cluster.Node) (err error) {
	targets := map[string]probe.Target{}
	var all []probe.Target
	for _, name := range v.Managers() {
		targets[name] = probe.Target{Node: name, DSN: r.DSN(v.Nodes[name])}
		all = append(all, targets[name])
	}
	r.writer, err = probe.Open(ctx, probe.Options{Targets: all, Name: "drill", Connect: connectTimeout, Limit: writeTimeout})
	if err != nil {
		return err
	}
	writing, stop := context.WithCancel(ctx)
	defer stop()
	wrote := make(chan error, 1)
	go func() { wrote <- r.writer.Run(writing) }()
	err = wait.Sleep(ctx, steadyPeriod)
	for _, leg := range [][2]cluster.Node{{from, to}, {to, from}} {
		if err == nil {
			err = r.handOver(ctx, leg[0], leg[1])
		}
	}
	stop()
	err = errors.Join(err, <-wrote)
	r.count()
	if err != nil {
		return err
	}
	return r.step("verify every row", func() error { return r.verify(ctx, targets, from.Name) })
}

// handOver hands over once, and adds that leg to the report.
func (r *run) handOver(ctx context.Context, from, to cluster.Node) error {
	r.report.Legs = append(r.report.Legs, Leg{From: from.Name, To: to.Name})
	l := &r.report.Legs[len(r.report.Legs)-1]
	began := time.Now()
	err := r.step("hand over from "+from.Name+" to "+to.Name, func() error {
		err := r.Nodes.SetActive(ctx, from, api.SetActiveRequest{Node: to.Name, Why: cmp.Or(r.Why, "a drill")})
		if err != nil {
			return err
		}
		return waitFor(ctx, to.Name+" takes writes", func() bool { a := r.writer.Last(); return a.Node == to.Name && a.At.After(began) })
	})
	if err == nil {
		err = r.step("wait until "+from.Name+" could take over again", func() error {
			return waitFor(ctx, from.Name+" could take over", func() bool {
				return r.Nodes.SetActive(ctx, to, api.SetActiveRequest{Node: from.Name, Check: true}) == nil
			})
		})
		l.StandbyMs = time.Since(began).Milliseconds()
	}
	if err == nil {
		err = wait.Sleep(ctx, steadyPeriod)
	}
	l.OutageMs = r.writer.Journal().Longest(began, time.Now()).Length().Milliseconds()
	if err != nil {
		return fmt.Errorf("%w; 'understudy cluster status' shows which node is active now", err)
	}
	l.Record, err = r.record(ctx, to.Name)
	return err
}

// record returns the history's entry for the last change to winner.
func (r *run) record(ctx context.Context, winner string) (history.Change, error) {
	events, err := r.Registry.Events(ctx, time.Time{})
	if err != nil {
		return history.Change{}, err
	}
	changes, _ := history.Changes(events) // unreadable events do not fail a drill
	for _, c := range slices.Backward(changes) {
		if c.Winner == winner {
			return c, nil
		}
	}
	return history.Change{Winner: winner}, nil
}

func (r *run) count() {
	j := r.writer.Journal()
	r.report.Written, r.report.Acknowledged, r.report.Indeterminate = int(j.Next-j.First), len(j.Acks), len(j.Indeterminate)
}

// verify checks the rows on the active node and on every streaming standby.
func (r *run) verify(ctx context.Context, targets map[string]probe.Target, active string) error {
	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	v, err := r.Registry.View(ctx)
	if err != nil {
		return err
	}
	var others []probe.Target
	for _, name := range v.Managers() {
		report, err := r.Nodes.Report(ctx, v.Nodes[name])
		if t, known := targets[name]; known && name != active && err == nil && report.Streaming {
			others = append(others, t)
		}
	}
	r.report.Checked, err = probe.Verify(ctx, r.writer.Journal(), targets[active], others...)
	lost := map[int64]bool{}
	for _, f := range r.report.Checked {
		for _, id := range f.Lost {
			lost[id] = true
		}
	}
	if r.report.Lost = len(lost); r.report.Lost > 0 {
		return fmt.Errorf("%w: %d", ErrLost, r.report.Lost)
	}
	return err
}

// dropSchema drops the drill's schema on whichever node is active now.
func (r *run) dropSchema(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), dropTimeout)
	defer cancel()
	var last error
	err := waitFor(ctx, "the schema understudy_drill is dropped", func() bool {
		_, active, err := r.readActive(ctx)
		if err == nil {
			err = r.Nodes.Drill(ctx, active, false)
		}
		last = err
		return err == nil
	})
	if err != nil {
		return fmt.Errorf("%w: %w; the next drill drops it", err, last)
	}
	return nil
}

// waitFor polls until cond is true or ctx ends.
func waitFor(ctx context.Context, what string, cond func() bool) error {
	if err := wait.Until(ctx, pollInterval, func() (bool, error) { return cond(), nil }); err != nil {
		return fmt.Errorf("wait until %s: %w", what, err)
	}
	return nil
}
