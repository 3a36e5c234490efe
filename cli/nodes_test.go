package cli

import (
	"flag"
	"slices"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/registry"
)

func TestEveryCheckHasAColumn(t *testing.T) {
	for check := range cluster.Checks() {
		if !slices.ContainsFunc(columns, func(c column) bool { return slices.Contains(c.checks, check) }) {
			t.Errorf("nodes list does not show the check %s; add it to columns in nodes.go", check)
		}
	}
}

// Each value stands below its heading. A column is empty for a member that has none of its checks.
func TestColumnsOfEachKind(t *testing.T) {
	health := map[string]registry.CheckState{}
	for _, check := range slices.Concat(columns[0].checks, columns[1].checks) { // CONSUL and SERVICES
		health[string(check)] = registry.CheckState{OK: true}
	}
	for kind, want := range map[cluster.Kind]map[string]string{
		cluster.Manager: {"CONSUL": "OK", "SERVICES": "OK", "DATABASE": "FAIL", "FILES": "FAIL", "VERSION": "1.0"},
		cluster.Runner:  {"CONSUL": "OK", "SERVICES": "OK", "DATABASE": "-", "FILES": "FAIL", "VERSION": "1.0"},
		cluster.Witness: {"CONSUL": "OK", "SERVICES": "-", "DATABASE": "-", "FILES": "-", "VERSION": "1.0"},
	} {
		row := nodeRow{Name: "a", HostIP: "10.0.0.1", Kind: kind, State: "up", Version: "1.0", Checks: map[string]string{}}
		row.setChecks(health)
		var out strings.Builder
		printNodes(&out, []nodeRow{row})
		lines := strings.Split(out.String(), "\n")
		headings, values := strings.Fields(lines[0]), strings.Fields(lines[1])
		for heading, value := range want {
			if i := slices.Index(headings, heading); i < 0 || values[i] != value {
				t.Errorf("%s: want %s below %s, got\n%s", kind, value, heading, &out)
			}
		}
	}
}

func TestNodesGetShowsOnlyCurrentResults(t *testing.T) {
	checks := func(alive bool) map[string]map[string]registry.CheckState {
		return map[string]map[string]registry.CheckState{"a": {cluster.SerfHealth: {OK: alive}, "files": {OK: true, Output: "in sync"}}}
	}
	for _, tc := range []struct {
		o         overview
		want, not string
	}{
		{overview{health: checks(true)}, "files OK in sync", "cut off"},
		{overview{health: checks(false)}, "files FAIL no result", "OK"},
		{overview{cutOff: "alone"}, "cut off", "FAIL"},
	} {
		var out strings.Builder
		tc.o.rows = []nodeRow{{Name: "a", Kind: cluster.Manager}}
		err := showNode(urfave.NewContext(&urfave.App{Writer: &out}, &flag.FlagSet{}, nil), tc.o, "a")
		got := strings.Join(strings.Fields(out.String()), " ")
		if err != nil || !strings.Contains(got, tc.want) || strings.Contains(got, tc.not) {
			t.Errorf("want %q without %q, got %v and\n%s", tc.want, tc.not, err, &out)
		}
	}
}

func TestFileNotesHaveNoTerminalEscapes(t *testing.T) {
	var out strings.Builder
	printFileNotes(&out, []nodeRow{{Files: filesRow{Warnings: []string{"one\x1b[2J\ntwo"}}}})
	if got, want := out.String(), "\nFiles: one [2J two\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

// file-sync does not see an unmount above a folder, so its report looks healthy.
func TestFilesRowSaysWhyTheCheckFails(t *testing.T) {
	const missing = "its marker is missing"
	for _, tc := range []struct {
		report       cluster.FilesReport
		output, want string
	}{
		{cluster.FilesReport{Complete: cluster.Yes}, missing, missing},
		{cluster.FilesReport{Complete: cluster.Yes}, cluster.NoResult, ""},
		{cluster.FilesReport{Complete: cluster.Yes, Unlinked: "log is open"}, "log is open", ""},
		{cluster.FilesReport{Complete: cluster.No, Lacks: cluster.FilesLag{Changes: 1, AgeMs: 9000}}, "lacks 1 change", ""},
	} {
		n := health.Node{Report: cluster.Report{Files: tc.report}, Failing: map[string]string{"files": tc.output}}
		if got := filesRowOf(n, cluster.FilesReport{}, true).Problem; got != tc.want {
			t.Errorf("%s: got %q, want %q", tc.output, got, tc.want)
		}
	}
}

func TestNoNodeIsShownAsCompleteWithoutAnActiveNode(t *testing.T) {
	n := health.Node{Report: cluster.Report{Files: cluster.FilesReport{Complete: cluster.Yes}}}
	if row := filesRowOf(n, cluster.FilesReport{}, false); row.Complete != cluster.Unknown || row.Lacks != nil {
		t.Errorf("without an active node: got %+v", row)
	}
	if row := filesRowOf(n, cluster.FilesReport{}, true); row.Complete != cluster.Yes || row.Lacks == nil {
		t.Errorf("with an active node: got %+v", row)
	}
}

func TestAnOldCopyIsNotShownAsComplete(t *testing.T) {
	report := cluster.FilesReport{Complete: cluster.Yes, OldCopy: "old"}
	n := health.Node{Report: cluster.Report{Files: report}, Failing: map[string]string{"files": "old"}}
	row := nodeRow{Files: filesRowOf(n, report, true)}
	row.Name = "a"
	var notes strings.Builder
	printFileNotes(&notes, []nodeRow{row})
	if row.Files.Complete != cluster.No || row.Files.Lacks != nil || notes.String() != "\nFiles: a: old\n" {
		t.Errorf("got %+v and %q", row.Files, notes.String())
	}
}

func TestJobOutputHasNoControlCharacters(t *testing.T) {
	var out strings.Builder
	w := printableWriter(&out)
	for _, chunk := range []string{"a\x1bb\rc\bd\u009be\x9b\t\n", "caf\xc3", "\xa9\xc2", "\x9b", "\xc3"} {
		if _, err := w.Write([]byte(chunk)); err != nil {
			t.Fatal(err)
		}
	}
	if err, want := w.Close(), "a b c d e\ufffd\t\ncafé \ufffd"; err != nil || out.String() != want {
		t.Errorf("got %q and %v, want %q", &out, err, want)
	}
}

// In a pause, the active node keeps serving when a failed check has cost it the lock.
func TestAPausedNodeWithoutTheLockIsActive(t *testing.T) {
	a := cluster.Node{Name: "a", Kind: cluster.Manager}
	v := cluster.View{Info: &cluster.Info{Paused: &cluster.Pause{}}, Nodes: map[string]cluster.Node{"a": a}, Leader: cluster.Leader{Node: "a", Ready: true}}
	serving := health.Node{Node: a, Online: true, Report: cluster.Report{State: cluster.Paused, Mode: cluster.MajorityMode}}
	o := overview{view: v, snapshot: health.Snapshot{View: v, Nodes: []health.Node{serving}}}
	if name, err := o.active(); name != "a" || err != nil {
		t.Errorf("got %q and %v", name, err)
	}
	if _, err := active(v); err == nil || !strings.Contains(err.Error(), "cluster resume") {
		t.Errorf("a command that needs the lock says: %v", err)
	}
}

func TestANodeThatStillPromotesIsNotActive(t *testing.T) {
	v := cluster.View{Info: &cluster.Info{}, Nodes: map[string]cluster.Node{"a": {Name: "a"}}, Leader: cluster.Leader{Node: "a", Held: true}}
	if name, err := (overview{view: v, snapshot: health.Snapshot{View: v}}).active(); name != "" || err == nil {
		t.Errorf("got %q and %v", name, err)
	}
}

func TestPrintableText(t *testing.T) {
	if got := PrintableText("a\x1b[2J\r\n\tb"); got != "a [2J \n\tb" {
		t.Errorf("got %q", got)
	}
}

// A line of its own could pass for one of 'cluster status', such as "to do" with a harmful command.
func TestARunnerCannotAddLinesToTheStatus(t *testing.T) {
	const forged = "x\nto do     promote b by force"
	r := cluster.Report{State: forged, Version: forged, Warning: forged, Programs: map[string]string{forged: forged},
		Settings: cluster.SettingsReport{PendingRestart: []string{forged}},
		Checks:   cluster.AppChecks{{Name: forged, Status: cluster.AppFailing, Output: forged}},
		Config:   []cluster.ConfigStatus{{Path: forged, Problem: forged}},
		Files: cluster.FilesReport{Complete: cluster.No, Problem: forged, OldCopy: forged, Unlinked: forged,
			Lacks: cluster.FilesLag{Changes: 1, Oldest: forged}, Warnings: []string{"confirm the removal"}}}
	runner := health.Node{Node: cluster.Node{Name: "r", Kind: cluster.Runner}, Online: true, Report: r}
	row := rowOf(cluster.View{}, runner.Node, r, true)
	row.setApplication(r, nil, nil)
	row.Files, row.Config = filesRowOf(runner, cluster.FilesReport{}, true), configRowsOf(row, r.Config, cluster.Report{})
	var out strings.Builder
	printStatus(&out, clusterStatus{Nodes: []nodeRow{row}})
	if text := out.String(); strings.Contains(text, "\nto do") || !strings.Contains(text, "\nFiles: r: confirm the removal") {
		t.Errorf("the status is:\n%s", text)
	}
}

func TestPositionsShowWhichManagerIsFurthestAhead(t *testing.T) {
	row := func(name string, kind cluster.Kind, at wal.Position) nodeRow {
		return rowOf(cluster.View{}, cluster.Node{Name: name, Kind: kind}, cluster.Report{Position: at}, at.LSN != 0)
	}
	rows := []nodeRow{
		row("a", cluster.Manager, wal.Position{}),
		row("b", cluster.Manager, wal.Position{Timeline: 3, LSN: 0xA0}),
		row("c", cluster.Manager, wal.Position{Timeline: 3, LSN: 0xB0}),
		row("r", cluster.Runner, wal.Position{Timeline: 9, LSN: 0xFF}),
	}
	var out strings.Builder
	printPositions(&out, rows, 3)
	want := "first:\n  c: 0/B0 on timeline 3\n  b: 0/A0 on timeline 3\n  a: unknown\n"
	if !strings.HasSuffix(out.String(), want) {
		t.Errorf("got %q, want the end %q", out.String(), want)
	}

	out.Reset()
	printPositions(&out, append(rows, row("diverged", cluster.Manager, wal.Position{Timeline: 4, LSN: 0xF0})), 3)
	if got := out.String(); strings.Contains(got, "furthest") || !strings.Contains(got, "wrote on timeline 3") {
		t.Errorf("got %q, want a warning and no ranking", got)
	}
}
