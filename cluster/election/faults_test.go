package election

import (
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestFaultWatch(t *testing.T) {
	const s = time.Second
	paused := cluster.View{Info: &cluster.Info{Paused: &cluster.Pause{}}}
	maintained := cluster.View{Info: &cluster.Info{Maintenance: &cluster.Maintenance{}}}
	failing := cluster.AppChecks{{Unit: "web.service", Status: cluster.AppFailing}}
	starting := cluster.AppChecks{{Unit: "web.service", Status: cluster.AppStarting}}
	for _, c := range []struct {
		name       string
		o          AppObservation
		from, next FaultWatch
		due        []Fault
	}{
		{"all works", AppObservation{Active: true}, FaultWatch{s, s}, FaultWatch{2 * s, 0}, nil},
		{"a standby", AppObservation{UnitFails: true, FolderFails: true}, FaultWatch{s, 4 * s}, FaultWatch{}, nil},
		{"a check has not passed yet", AppObservation{Active: true, Checks: starting}, FaultWatch{}, FaultWatch{}, nil},
		{"a check fails", AppObservation{Active: true, Checks: failing}, FaultWatch{}, FaultWatch{}, []Fault{AppFault}},
		{"a unit fails after a long time", AppObservation{Active: true, UnitFails: true},
			FaultWatch{provenAfter, 0}, FaultWatch{provenAfter, 0}, []Fault{LocalAppFault}},
		{"a start is held up", AppObservation{Active: true, UnitFails: true, StartHeldUp: true}, FaultWatch{}, FaultWatch{}, nil},
		{"a folder begins to fail", AppObservation{Active: true, FolderFails: true}, FaultWatch{}, FaultWatch{s, s}, nil},
		{"a unit and a folder fail", AppObservation{Active: true, UnitFails: true, FolderFails: true},
			FaultWatch{0, 4 * s}, FaultWatch{}, []Fault{AppFault, FolderFault}},
		{"paused", AppObservation{View: paused, Active: true, UnitFails: true, FolderFails: true}, FaultWatch{0, 4 * s}, FaultWatch{}, nil},
		{"in maintenance", AppObservation{View: maintained, Active: true, Checks: failing, FolderFails: true},
			FaultWatch{0, 4 * s}, FaultWatch{}, nil},
	} {
		if next, due := c.from.Next(c.o, s); next != c.next || !slices.Equal(due, c.due) {
			t.Errorf("%s: got %v and the faults %v, want %v and %v", c.name, next, due, c.next, c.due)
		}
	}
}

func TestFaultIsCuredBy(t *testing.T) {
	at := time.Unix(1e9, 0)
	files := cluster.FilesReport{At: at}
	all, app := []Fault{AppFault, LocalAppFault, FolderFault}, []Fault{AppFault, LocalAppFault}
	for _, c := range []struct {
		name    string
		standby cluster.Report
		cures   []Fault
	}{
		{"healthy", cluster.Report{Files: files}, all},
		{"the application failed there", cluster.Report{Files: files, Warning: "it failed"}, []Fault{LocalAppFault, FolderFault}},
		{"other collations", cluster.Report{Files: files, Warning: "they differ", Incompatible: true}, nil},
		{"a check is not steady", cluster.Report{Files: files, Checks: cluster.AppChecks{{Status: cluster.AppStarting}}}, []Fault{FolderFault}},
		{"its files are unknown", cluster.Report{}, app},
		{"its files fail", cluster.Report{Files: cluster.FilesReport{At: at, Problem: "full"}}, app},
		{"it lacks the last upload", cluster.Report{Files: cluster.FilesReport{At: at, Lacks: cluster.FilesLag{Changes: 1}}}, all},
		{"it lacks many files", cluster.Report{Files: cluster.FilesReport{At: at, Lacks: cluster.FilesLag{Changes: 101}}}, app},
	} {
		c.standby.Node = "b"
		own := cluster.FilesReport{Peers: map[string]cluster.FilesLag{"b": {}}}
		for _, f := range all {
			if got, want := f.IsCuredBy(c.standby, own, nil), slices.Contains(c.cures, f); got != want {
				t.Errorf("%s, fault %d: got %v, want %v", c.name, f, got, want)
			}
		}
	}
	for _, peers := range []map[string]cluster.FilesLag{nil, {"b": {Changes: 101}}} {
		if FolderFault.IsCuredBy(cluster.Report{Node: "b", Files: files}, cluster.FilesReport{Peers: peers}, nil) {
			t.Errorf("b counts as a cure, although the active node reports %v", peers)
		}
	}
}
