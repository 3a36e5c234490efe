package cli

import (
	"strings"
	"testing"
	"time"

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

// The kept database may refer to the former content of a file, and no conflict says so.
func TestShowListsReplacedFiles(t *testing.T) {
	cut := time.Now().Add(-time.Hour)
	before, wrote, healed := cut.Add(-time.Second), cut.Add(time.Minute), cut.Add(time.Hour)
	s := divergence.Summary{Node: "beta", First: cut}
	for _, path := range []cluster.FilePath{"/reused", "/new", "/edited-later", "/edited-before", "/lost-conflict"} {
		s.Files = append(s.Files, cluster.File{Path: path, Written: wrote})
	}
	version := func(path cluster.FilePath, node string, written, replaced time.Time) cluster.FileVersion {
		return cluster.FileVersion{File: cluster.File{Path: path, Written: written}, Node: node, Replaced: replaced}
	}
	replaced := replacedFiles(s, []cluster.FileVersion{
		version("/reused", "alpha", before, healed), version("/reused", "gamma", before, healed),
		version("/edited-later", "gamma", wrote, healed), version("/edited-before", "gamma", before, cut),
		version("/lost-conflict", "beta", before, healed), version("/other", "gamma", before, healed),
	})
	var text strings.Builder
	printDivergence(&text, heldExport{Summary: s, Replaced: replaced})
	_, list, _ := strings.Cut(text.String(), "have replaced these")
	if len(replaced) != 1 || !strings.Contains(list, "/reused") || !strings.Contains(list, "a restore undoes all later writes") {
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
