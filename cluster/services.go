package cluster

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// ErrUnanswered means that a request about a unit has timed out before systemd accepted or refused
// it. The request may still take effect.
var ErrUnanswered = errors.New("systemd or polkit has not answered")

// UnitName returns the full name of a unit. It appends ".service" if the name has no suffix.
func UnitName(name string) string {
	if strings.Contains(name, ".") {
		return name
	}
	return name + ".service"
}

// ServicesReport is the file services.json in the run directory. check-runner writes it.
type ServicesReport struct {
	Checks   AppChecks         `json:"checks,omitempty"`
	Programs map[string]string `json:"programs,omitempty"` // a checksum for each leader unit
	At       time.Time         `json:"at"`

	// CheckTimes is how long the last attempt of each check took, of the node and of the application.
	CheckTimes map[string]time.Duration `json:"check_times_ns,omitempty"`
}

// The values that Programs has instead of a checksum.
const (
	ProgramMissing = "missing" // the program does not exist, is not executable, or the sandbox hides it
	ProgramMasked  = "masked"
	ProgramNoUnit  = "not installed"
)

// LeaderUnitProblem names a leader unit that systemd would refuse to start, or returns "". A
// missing program is no proof of that.
func (r ServicesReport) LeaderUnitProblem() string {
	for _, unit := range slices.Sorted(maps.Keys(r.Programs)) {
		if program := r.Programs[unit]; program == ProgramMasked || program == ProgramNoUnit {
			return "its leader unit " + unit + " is " + program
		}
	}
	return ""
}

// AppStatus is the status of an application check.
type AppStatus string

// The statuses of an application check.
const (
	AppStopped  AppStatus = "stopped"  // its unit does not run
	AppStarting AppStatus = "starting" // has not passed since its unit started
	AppPassing  AppStatus = "passing"
	AppFailing  AppStatus = "failing" // has failed several times in a row, or its unit keeps crashing
	AppSkipped  AppStatus = "skipped" // does not count for this node's role
)

// AppCheck is the result of one application check on one node.
type AppCheck struct {
	Name   string    `json:"name"`
	Unit   string    `json:"unit"`
	Status AppStatus `json:"status"`
	Output string    `json:"output"`          // of the last attempt
	Alarm  bool      `json:"alarm,omitempty"` // a failure is reported, and has no other effect
	// Steady is true once the check has passed for as long as it would need to fail. A cause that
	// all nodes share has ended on all of them by then.
	Steady bool `json:"steady,omitempty"`
}

// Failure describes a check that fails.
func (c AppCheck) Failure() string {
	if c.Alarm {
		return fmt.Sprintf("check %s fails (alarm only): %s", c.Name, c.Output)
	}
	return fmt.Sprintf("check %s fails: %s", c.Name, c.Output)
}

// AppChecks are the application checks of one node.
type AppChecks []AppCheck

// Outside returns the checks of the units that are not in maintenance.
func (all AppChecks) Outside(m *Maintenance) AppChecks {
	return slices.DeleteFunc(slices.Clone(all), func(c AppCheck) bool { return m.Covers(c.Unit) })
}

// NotPassing returns the names of the checks that count on this node and do not pass.
func (all AppChecks) NotPassing() (names []string) {
	for _, c := range all {
		if c.Status != AppPassing && c.Status != AppSkipped {
			names = append(names, c.Name)
		}
	}
	return names
}

// Without returns the checks that have none of the names.
func (all AppChecks) Without(names []string) AppChecks {
	return slices.DeleteFunc(slices.Clone(all), func(c AppCheck) bool { return slices.Contains(names, c.Name) })
}

// First returns the first check with one of the statuses. It ignores checks that are only alarms.
func (all AppChecks) First(statuses ...AppStatus) (AppCheck, bool) {
	for _, c := range all {
		if !c.Alarm && slices.Contains(statuses, c.Status) {
			return c, true
		}
	}
	return AppCheck{}, false
}

// Problem says why the application cannot serve clients on this node now, or returns "".
func (all AppChecks) Problem() string {
	if c, ok := all.First(AppFailing); ok {
		return "its " + c.Failure()
	}
	if c, ok := all.First(AppStopped, AppStarting); ok {
		return fmt.Sprintf("its check %s has not passed yet: %s", c.Name, c.Output)
	}
	return ""
}

// Steady reports whether the application has worked long enough for an automatic hand-over to this
// node.
func (all AppChecks) Steady() bool {
	return !slices.ContainsFunc(all, func(c AppCheck) bool { return !c.Alarm && c.Status != AppSkipped && !c.Steady })
}

// DifferentPrograms describes each leader unit whose program is not the same on all nodes. programs
// has the ServicesReport.Programs of each node.
func DifferentPrograms(programs map[string]map[string]string) (found []string) {
	nodes := map[string]map[string][]string{} // by unit and checksum
	for _, node := range slices.Sorted(maps.Keys(programs)) {
		for unit, sum := range programs[node] {
			if nodes[unit] == nil {
				nodes[unit] = map[string][]string{}
			}
			nodes[unit][sum] = append(nodes[unit][sum], node)
		}
	}
	for _, unit := range slices.Sorted(maps.Keys(nodes)) {
		var groups []string
		for sum, names := range nodes[unit] {
			groups = append(groups, strings.Join(names, ", ")+": "+sum)
		}
		if slices.Sort(groups); len(groups) > 1 {
			found = append(found, fmt.Sprintf("the program of %s differs between nodes (%s)", unit, strings.Join(groups, "; ")))
		}
	}
	return found
}
