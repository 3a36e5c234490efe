package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
)

// appRow is the part of a nodeRow that describes the application.
type appRow struct {
	AppChecks   cluster.AppChecks `json:"application_checks,omitempty"`
	AppProblems []string          `json:"application_problems,omitempty"` // what fails, outside maintenance
	Programs    map[string]string `json:"programs"`                       // a checksum for each leader unit

	units []string
}

// The values of the column SERVICES besides OK and FAIL.
const (
	servicesAlarm       = "ALARM"
	servicesStarting    = "STARTING"
	servicesMaintenance = "MAINT"
)

// setApplication adds a node's report on its application, and refines the column SERVICES with it.
func (row *nodeRow) setApplication(r cluster.Report, health map[string]registry.CheckState, m *cluster.Maintenance) {
	row.AppChecks, row.Programs = r.Checks, r.Programs
	for _, u := range r.Services {
		row.units = append(row.units, u.Name)
	}
	counted := r.Checks.Outside(m)
	_, failing := counted.First(cluster.AppFailing)
	_, starting := counted.First(cluster.AppStopped, cluster.AppStarting)
	// Consul's output names the units that do not run. It may lag, and repeats a failing check.
	if s := health[string(cluster.CheckServices)]; health[cluster.SerfHealth].OK && !s.OK && !failing && s.Output != "" {
		row.AppProblems = append(row.AppProblems, s.Output)
	}
	alarm := false
	for _, c := range counted {
		if c.Status == cluster.AppFailing {
			row.AppProblems = append(row.AppProblems, c.Failure())
			alarm = alarm || c.Alarm
		}
	}
	switch {
	case row.Checks["services"] != "OK":
	case failing:
		row.Checks["services"] = "FAIL"
	case alarm:
		row.Checks["services"] = servicesAlarm
	case starting:
		row.Checks["services"] = servicesStarting
	case slices.ContainsFunc(row.units, m.Covers):
		row.Checks["services"] = servicesMaintenance
	}
}

// units returns the application's units on all nodes that have answered.
func (o overview) units() (all []string) {
	for _, r := range o.rows {
		all = append(all, r.units...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// servicesSummary is the line of cluster status on the application. It is "" if nothing fails.
func servicesSummary(rows []nodeRow, active string) string {
	var failing, alarmed []string
	standbyWorks := false
	for _, r := range rows {
		switch column := r.Checks["services"]; {
		case column == servicesAlarm:
			alarmed = append(alarmed, r.Name)
		case len(r.AppProblems) > 0:
			failing = append(failing, r.Name)
		}
		standbyWorks = standbyWorks || r.State == string(cluster.Standby) && r.Checks["services"] != "FAIL" && r.Warning == ""
	}
	var parts []string
	switch text := "FAILING on " + strings.Join(failing, ", "); {
	case slices.Contains(failing, active) && !standbyWorks:
		parts = append(parts, text+": no standby is better, so "+active+" stays active")
	case len(failing) > 0:
		parts = append(parts, text)
	}
	if len(alarmed) > 0 {
		parts = append(parts, "ALARM on "+strings.Join(alarmed, ", "))
	}
	return strings.Join(parts, "; ")
}

func differentPrograms(rows []nodeRow) []string {
	programs := map[string]map[string]string{}
	for _, r := range rows {
		programs[r.Name] = r.Programs
	}
	return cluster.DifferentPrograms(programs)
}

// printAppNotes says what fails on each node, and which programs differ.
func printAppNotes(w io.Writer, rows []nodeRow) {
	var notes []string
	for _, r := range rows {
		for _, problem := range r.AppProblems {
			notes = append(notes, "On "+r.Name+": "+problem)
		}
	}
	for _, difference := range differentPrograms(rows) {
		notes = append(notes, "warning: "+difference)
	}
	if len(notes) > 0 {
		fmt.Fprintln(w)
	}
	for _, note := range notes {
		fmt.Fprintln(w, cluster.OneLine(note))
	}
}

func printAppChecks(w io.Writer, checks cluster.AppChecks) {
	if len(checks) == 0 {
		return
	}
	var lines [][]string
	for _, c := range checks {
		onFailure := "failover"
		if c.Alarm {
			onFailure = "alarm"
		}
		line := []string{c.Name, c.Unit, onFailure, string(c.Status), c.Output}
		for i := range line {
			line[i] = cluster.OneLine(line[i])
		}
		lines = append(lines, line)
	}
	fmt.Fprintln(w)
	table(w, "APPLICATION_CHECK UNIT ON_FAILURE STATUS OUTPUT", lines)
}

// waitForApplication waits while the application is loading on the target of a hand-over. It leaves
// all other problems to the active node, which refuses the target.
func (m *member) waitForApplication(ctx context.Context, p *progress, target cluster.Node) error {
	m.waitForUnits(ctx, target)
	var last cluster.AppCheck
	loaded := func() (bool, error) {
		r, err := m.report(ctx, target)
		if err != nil {
			return true, ctx.Err()
		}
		var loading bool
		last, loading = r.Checks.First(cluster.AppStarting)
		return !loading, nil
	}
	if done, err := loaded(); done {
		return err
	}
	return p.run("wait until the application has started on "+target.Name, func() error {
		if err := wait.Until(ctx, 200*time.Millisecond, loaded); err != nil {
			return fmt.Errorf("%w: %s\nAllow more time with --timeout",
				err, cluster.OneLine(cluster.AppChecks{last}.Problem()))
		}
		return nil
	})
}

// waitForUnits gives a node a moment to notice that its units have started. Its report may be older
// than a 'systemctl start' right before this command.
func (m *member) waitForUnits(ctx context.Context, n cluster.Node) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	_ = wait.Until(ctx, 100*time.Millisecond, func() (bool, error) { // the active node refuses it later
		r, err := m.peers.Report(ctx, n)
		return unitsRun(r), err
	})
}

// unitsRun reports whether handler-runner and check-runner have both seen a standby's units run.
// Each finds that out by itself.
func unitsRun(r cluster.Report) bool {
	_, stopped := r.Checks.First(cluster.AppStopped)
	return !stopped && !slices.ContainsFunc(r.Services, func(u cluster.Unit) bool { return !u.Leader && u.Running != cluster.Yes })
}
