package cluster

import (
	"io/fs"
	"slices"
	"testing"
	"time"
)

func TestVersionsToRestore(t *testing.T) {
	hour := func(h int) time.Time { return time.Date(2026, 1, 1, h, 0, 0, 0, time.UTC) }
	version := func(id, path FilePath, node string, written, replaced int) FileVersion {
		return FileVersion{ID: id, Node: node, File: File{Path: path, Written: hour(written)}, Replaced: hour(replaced), Local: id == "stray"}
	}
	all := []FileVersion{
		version("first", "/f/d/x", "b", 1, 3), version("second", "/f/d/x", "b", 3, 5),
		version("first, on a node that was offline", "/f/d/x", "c", 1, 9), version("stray", "/f/d/x", "c", 9, 10),
		{ID: "dir", File: File{Path: "/f/d"}, Mode: fs.ModeDir, Replaced: hour(5)},
	}
	for at, want := range map[time.Time][]FilePath{
		{}: {"dir", "second"}, hour(0): nil, hour(2): {"dir", "first"}, hour(4): {"dir", "second"}, hour(6): nil,
	} {
		var got []FilePath
		for _, v := range VersionsToRestore(all, "/f/d/x", at) {
			got = append(got, v.ID)
		}
		if !slices.Equal(got, want) {
			t.Errorf("at %s: %q, want %q", at, got, want)
		}
	}
}
