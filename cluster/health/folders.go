package health

import (
	"maps"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// unreadFolders compares files: in a node's understudy.yaml with what its file-sync has read.
func (j *judge) unreadFolders(n Node) {
	listed, files := n.Report.Vitals.Folders, n.Report.Files
	if len(listed) > 0 && !files.At.IsZero() && n.Kind.RunsApplication() && !maps.EqualFunc(listed, files.Folders, slices.Equal) {
		j.add(Config, n.Name, Warning, "See \"Add a folder\" or \"Change the ignore patterns\" in docs/guides/files.md.",
			"file-sync on %s has not read the changed folders in understudy.yaml, so a failover can lose files", n.Name).addCauses("files")
	}
}

// ignores compares the ignore patterns of a manager with those of the active node. What the active
// node ignores never counts as missing, so no lag shows the difference.
func (j *judge) ignores(n Node) {
	if n.Kind != cluster.Manager {
		return
	}
	own, active := n.Report.Files.Folders, j.Node(j.active).Report.Files.Folders
	for _, folder := range limitList(slices.Sorted(maps.Keys(own))) {
		if patterns, listed := active[folder]; listed && !slices.Equal(own[folder], patterns) {
			j.add(Config, n.Name, Warning, "Make ignore: the same in understudy.yaml of all managers; "+
				"see \"Change the ignore patterns\" in docs/guides/files.md.",
				"%s and %s have different ignore patterns for %s, so a failover can lose files", n.Name, j.active, folder).addCauses("ignore")
			return
		}
	}
}
