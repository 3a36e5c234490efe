package health

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// maxFilesAge is how long a node may lack a change without an alarm.
const maxFilesAge = 30 * time.Second

func (j *judge) files(n Node) {
	const remedy = "See 'understudy files status'."
	files, lag := n.Report.Files, j.FilesLag(n)
	output, fails := n.Failure(cluster.CheckFiles)
	switch {
	case !n.Kind.RunsApplication():
	case files.At.IsZero():
		j.add(Files, n.Name, Warning, "See 'systemctl status understudy-file-sync' there.", "file-sync does not run on %s", n.Name)
	case files.OldCopy != "" && n.Name == j.active: // the application builds on the old files
		j.add(Files, n.Name, Critical, remedy, "on %s, %s", n.Name, files.OldCopy)
	case files.Broken && n.Name == j.active: // the application may lack its files, and no new one is copied
		j.add(Files, n.Name, Critical, remedy, "%s cannot sync its files: %s", n.Name, files.Problem)
	case files.Problem != "":
		j.add(Files, n.Name, Warning, remedy, "%s cannot sync its files: %s", n.Name, files.Problem)
	case files.OldCopy != "":
		j.add(Files, n.Name, Warning, remedy, "on %s, %s", n.Name, files.OldCopy)
	case lag.Changes > 0 && lag.Age() > maxFilesAge:
		j.add(Files, n.Name, Warning, remedy, "%s lacks %s", n.Name, lag)
	case files.Complete == cluster.Unknown && j.active != "":
		j.add(Files, n.Name, Warning, remedy, "%s has not compared its files with those of the active node", n.Name)
	case files.Unlinked != "":
		j.add(Files, n.Name, Warning, remedy, "on %s, %s", n.Name, files.Unlinked)
	case strings.HasPrefix(output, cluster.LagHint): // the check fails long before maxFilesAge
	case fails && j.active != "": // the check also sees what file-sync cannot, such as an unmount above a folder
		j.add(Files, n.Name, Warning, remedy, "the check files fails on %s: %s", n.Name, output)
	}
	if n.Kind == cluster.Manager && len(files.Warnings) > 0 {
		j.add(FilesHeld, "", Warning, remedy, "%s", strings.Join(files.Warnings, "; ")).addCauses(withoutDetails(files.Warnings...)...)
	}
}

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
