package cluster

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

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
