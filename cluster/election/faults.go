package election

import (
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	// provenAfter is how long the application must work on the active node to show that it does not
	// fail wherever it is active.
	provenAfter = 5 * time.Minute
	// brokenFolderAfter is how long a folder may fail on the active node before it hands over.
	brokenFolderAfter = 5 * time.Second
	// changesInFlight is how many changes a standby may lack and still take over from a broken
	// folder. They were under way when it broke, so waiting does not bring them.
	changesInFlight = 100
)

// Fault is a reason for the active node to hand over, if a standby would do better. Otherwise the
// node stays active, because its database still works.
type Fault uint8

const (
	// AppFault means that a unit or a check of the application fails.
	AppFault Fault = iota + 1
	// LocalAppFault is an AppFault after the application has worked here for long. So the cause
	// lies with this node, not with the active role.
	LocalAppFault
	// FolderFault means that a whole folder fails. The application would serve without its files,
	// and write new ones to a disk that is not replicated.
	FolderFault
)

// IsCuredBy reports whether the standby with that report would do better. A standby with a warning,
// such as a recent failure of the application, does so only if the fault is local.
// own is the active node's report.
func (f Fault) IsCuredBy(r cluster.Report, own cluster.FilesReport, m *cluster.Maintenance) bool {
	if f == FolderFault {
		works := !r.Files.At.IsZero() && r.Files.Problem == ""
		_, compared := own.Peers[r.Node]
		return works && compared && MissingChanges(r, own) <= changesInFlight && !r.Incompatible
	}
	return r.Checks.Outside(m).Steady() && (r.Warning == "" || f == LocalAppFault && !r.Incompatible)
}

// MissingChanges returns how many changes of files a standby lacks. It cannot compare its files
// with a broken folder, but the active node, whose report is own, still has its index.
func MissingChanges(r cluster.Report, own cluster.FilesReport) int {
	return max(r.Files.Lacks.Changes, own.Peers[r.Node].Changes)
}

// AppObservation is what a node knows about its application.
type AppObservation struct {
	Self        string
	View        cluster.View
	Active      bool // it is the active node of the majority
	Checks      cluster.AppChecks
	UnitFails   bool // a unit that is not in maintenance
	StartHeldUp bool // a unit's start waits for systemd or polkit; so would a hand-over
	FolderFails bool
}

// FaultWatch decides when a fault makes a hand-over due. The zero value is ready to use.
type FaultWatch struct {
	Worked time.Duration // how long the application has worked here in this term
	Broken time.Duration // how long a folder has failed, since it was last due
}

// Next records an observation that was made period after the last one. It returns the next value,
// and the faults that are due.
func (w FaultWatch) Next(o AppObservation, period time.Duration) (next FaultWatch, due []Fault) {
	if !o.Active {
		return FaultWatch{}, nil
	}
	paused, maintenance := o.View.Paused(), o.View.Maintenance()
	checks := o.Checks.Outside(maintenance)
	_, checkFails := checks.First(cluster.AppFailing)
	switch fails := checkFails || o.UnitFails; {
	case !fails && checks.Steady() && maintenance == nil:
		w.Worked += period
	case !fails || paused || o.StartHeldUp:
	case w.Worked >= provenAfter:
		due = append(due, LocalAppFault)
	default:
		due = append(due, AppFault)
	}
	switch w.Broken += period; {
	case !o.FolderFails || paused || maintenance != nil:
		w.Broken = 0
	case w.Broken >= o.View.Options(o.Self).Stretch(brokenFolderAfter):
		w.Broken, due = 0, append(due, FolderFault)
	}
	return w, due
}
