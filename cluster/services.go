package cluster

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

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

// Maintenance records that an operator has taken over the application, or some of its units. A nil
// Maintenance covers no unit.
type Maintenance struct {
	Units []string  `json:"units,omitempty"` // sorted; empty: all units
	By    string    `json:"by"`              // the node on which the first command ran
	At    time.Time `json:"at"`
}

// Covers reports whether a unit is left to the operator.
func (m *Maintenance) Covers(unit string) bool {
	return m != nil && (len(m.Units) == 0 || slices.Contains(m.Units, unit))
}

// Outside returns the units that are not in maintenance.
func (m *Maintenance) Outside(units []string) []string {
	return slices.DeleteFunc(slices.Clone(units), m.Covers)
}

// Equal reports whether both cover the same units.
func (m *Maintenance) Equal(other *Maintenance) bool {
	if m == nil || other == nil {
		return m == other
	}
	return slices.Equal(m.Units, other.Units)
}

// With returns the maintenance that also covers unit, or all units if unit is empty. by and at
// apply if m is nil.
func (m *Maintenance) With(unit, by string, at time.Time) *Maintenance {
	if m.Covers(unit) {
		return m
	}
	next := Maintenance{By: by, At: at}
	if m != nil {
		next = *m
	}
	if unit == "" {
		next.Units = nil
	} else {
		next.Units = slices.Sorted(slices.Values(append(slices.Clone(next.Units), unit)))
	}
	return &next
}

// Without returns the maintenance that no longer covers unit, or nil if unit is empty. It cannot
// take one unit out of a maintenance of all.
func (m *Maintenance) Without(unit string) (*Maintenance, error) {
	if m == nil || unit == "" {
		return nil, nil
	}
	if len(m.Units) == 0 {
		return m, fmt.Errorf("all units are in maintenance, not only %s; end it with 'understudy cluster maintenance off'", unit)
	}
	next := *m
	if next.Units = slices.DeleteFunc(slices.Clone(m.Units), func(u string) bool { return u == unit }); len(next.Units) == 0 {
		return nil, nil
	}
	return &next, nil
}

func (m *Maintenance) String() string {
	switch {
	case m == nil:
		return "maintenance is off"
	case len(m.Units) == 0:
		return "maintenance is on for all units"
	}
	return "maintenance is on for " + strings.Join(m.Units, ", ")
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
