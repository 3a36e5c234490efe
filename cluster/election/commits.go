package election

import (
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// holdsAllCommits reports whether one of the nodes holds every acknowledged commit. The elected
// node is enough by itself until it publishes a sync set: its election ensured that it has every
// commit, and no commit is acknowledged in the meantime. The last active node proves nothing if its
// disk has gone back in time.
func (b Ballot) holdsAllCommits(nodes []string) bool {
	for _, a := range b.Answers {
		if a.Node == b.View.Sync.Active && b.isBelowFloor(a) {
			nodes = slices.DeleteFunc(slices.Clone(nodes), func(n string) bool { return n == a.Node })
		}
	}
	return b.View.Sync.Enough(nodes) || slices.ContainsFunc(nodes, b.isNewlyElected)
}

// isNewlyElected reports whether a node has won the last election, and has published no sync set
// yet.
func (b Ballot) isNewlyElected(node string) bool {
	return node == b.View.Elected.Node && b.View.Elected.Epoch > b.View.Sync.Epoch
}

// isBelowFloor reports whether a node lacks WAL that the sync set is known to have had. That is no
// obstacle if an operator or the option heal gives up those commits, or in sync_mode async.
func (b Ballot) isBelowFloor(a Answer) bool {
	exempt := b.isNewlyElected(a.Node) || a.Partition != nil || b.View.SyncMode() == cluster.Async
	return !exempt && laterFirst(a.Position, b.View.Sync.Floor) > 0
}
