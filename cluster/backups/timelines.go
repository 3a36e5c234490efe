package backups

import (
	"fmt"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// HighestTimeline returns the highest timeline that the cluster has used, or has reserved for a
// restore. A minority may be on a higher one, but archives nothing.
func HighestTimeline(v cluster.View) wal.Timeline {
	highest := max(v.Leader.Timeline, v.Elected.MaxTimeline)
	if v.Info != nil {
		highest = max(highest, v.Info.Restored)
	}
	return highest
}

// IsForeign reports whether somebody else has archived a branch, such as a copy of the cluster's
// machines. Then the cluster has not reached that timeline, or has begun it at another LSN. own is
// the history of the active node's timeline, or nil. v must be newer than the list of the archive.
func IsForeign(archived Branch, v cluster.View, own wal.History) bool {
	tip, begin := v.Leader.Timeline, wal.Position{Timeline: archived.Timeline}
	return archived.Timeline > HighestTimeline(v) ||
		own.Contains(tip, begin) && !own.IsAncestor(tip, begin, archived.History)
}

// DescribeForeign says what a foreign timeline means.
func DescribeForeign(tl wal.Timeline) string {
	return fmt.Sprintf("the archive has a timeline %d that this cluster has not opened, so a copy of the cluster "+
		"may be writing to the repository; see docs/guides/backups.md", tl)
}
