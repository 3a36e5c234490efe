package cluster

import (
	"slices"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// IsRevertedPrimary reports whether db is a primary below the floor of its own sync set. Its host
// was then reverted to a snapshot that includes the memory.
func IsRevertedPrimary(db Database, floor wal.Position) bool {
	return db.Primary == Yes && db.Position.Timeline == floor.Timeline && db.Position.LSN < floor.LSN
}

// LacksOwnWAL reports whether the cluster has more of a timeline than the node that wrote it. That
// host was then reverted to a snapshot, and may have written other WAL there since. The node's WAL
// ends at end, and it has accepted writes on the timelines in opened.
func LacksOwnWAL(opened []wal.Timeline, end wal.Position, ofCluster wal.History) bool {
	return slices.Contains(opened, end.Timeline) &&
		slices.ContainsFunc(ofCluster, func(f wal.Fork) bool { return f.Timeline == end.Timeline && f.LSN > end.LSN })
}
