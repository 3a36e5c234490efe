package cli

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

func TestShowListsRemovedFilesApart(t *testing.T) {
	var text strings.Builder
	files := []cluster.File{{Path: "/data/gone", Removed: true}, {Path: "/data/new"}}
	printDivergence(&text, heldExport{Summary: divergence.Summary{Node: "beta", Files: files}})
	written, removed, _ := strings.Cut(text.String(), "beta removed these files")
	if !strings.Contains(written, "/data/new") || strings.Contains(written, "/data/gone") ||
		!strings.Contains(removed, "/data/gone") || !strings.Contains(removed, "'understudy files restore PATH' within 7 days") {
		t.Errorf("divergence show prints:\n%s", &text)
	}
}

// The owner of a database chooses its name, and earlier builds put it into the summary as it is.
// PostgreSQL's user can write the whole summary.
func TestShowPrintsNoControlCharacters(t *testing.T) {
	var text strings.Builder
	const forged = "\x1b[2J\nforged"
	printDivergence(&text, heldExport{Summary: divergence.Summary{Missing: []string{"database " + forged + " has text"},
		ID: forged, Node: forged, Physical: forged, Files: []cluster.File{{Path: "/a"}, {Path: "/b", Removed: true}}}})
	if strings.Contains(text.String(), "\x1b") || strings.Contains(text.String(), "\nforged") {
		t.Errorf("divergence show prints %q", &text)
	}
}

func TestDryRunSuggestsNoFlagsIfNothingFits(t *testing.T) {
	var text strings.Builder
	printReport(&text, divergence.Report{Conflicts: make([]divergence.Conflict, 1), Risks: []string{"an insert is left out"}})
	if strings.Contains(text.String(), "--yes") || !strings.Contains(text.String(), "divergence export --format sql") {
		t.Errorf("divergence apply prints:\n%s", &text)
	}
}

func TestApplyCountsOneConflict(t *testing.T) {
	for _, r := range []divergence.Report{{}, {Applied: 1}, {Applied: 1, Committed: true}} {
		var text strings.Builder
		r.Before, r.Conflicts = 1, make([]divergence.Conflict, 1)
		if printReport(&text, r); strings.Contains(text.String(), "1 conflicts") || strings.Contains(text.String(), "1 changes") {
			t.Errorf("divergence apply prints:\n%s", &text)
		}
	}
}

func TestAnExportWithoutTransactions(t *testing.T) {
	var empty, unread strings.Builder
	printDivergence(&empty, heldExport{Summary: divergence.Summary{Complete: true}})
	printReport(&empty, divergence.Report{Committed: true})
	if text := empty.String(); strings.Contains(text, "from - to -") || strings.Contains(text, "alarm") {
		t.Errorf("an empty export:\n%s", text)
	}
	printDivergence(&unread, heldExport{Summary: divergence.Summary{Missing: []string{"nothing could be read"}}})
	if strings.Contains(unread.String(), "committed") {
		t.Errorf("a directory that was set aside:\n%s", &unread)
	}
}
