package configsync

import (
	"path/filepath"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// differingNames returns the names that are not the same in two versions, or are in only one.
func differingNames(old, now files) (names []string) {
	for _, f := range now {
		if was, _ := old.find(f.Name); !same(was, f) {
			names = append(names, f.Name)
		}
	}
	for _, f := range old {
		if _, stays := now.find(f.Name); !stays {
			names = append(names, f.Name)
		}
	}
	return names
}

// merge takes the given names from a revision, and all others from have. It returns the whole
// revision if the two do not fit together, as when a file would lose its folder.
func (t tree) merge(have, revision files, names []string) files {
	merged := slices.DeleteFunc(slices.Clone(have), func(f cluster.ConfigFile) bool {
		return slices.Contains(names, f.Name)
	})
	for _, f := range revision {
		if slices.Contains(names, f.Name) {
			merged = append(merged, f)
		}
	}
	elements := func(f cluster.ConfigFile) []string { return strings.Split(filepath.Join("/", f.Name), "/") }
	// This is the order of read.
	slices.SortFunc(merged, func(a, b cluster.ConfigFile) int { return slices.Compare(elements(a), elements(b)) })
	if t.check(merged) != nil {
		return revision
	}
	return merged
}
