package cli

import (
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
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

func TestFileNotesHaveNoTerminalEscapes(t *testing.T) {
	var out strings.Builder
	printFileNotes(&out, []nodeRow{{Files: filesRow{Warnings: []string{"one\x1b[2J\ntwo"}}}})
	if got, want := out.String(), "\nFiles: one [2J two\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
