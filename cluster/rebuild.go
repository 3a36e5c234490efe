package cluster

import (
	"slices"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Rebuild describes a data directory that streaming cannot bring up to date.
type Rebuild struct {
	Complete    bool // no rewind or clone of it was interrupted
	Diverged    bool // its WAL is known to have left the active node's history
	RewindTried bool // in this epoch, and since the node last served a minority
	Collides    bool // the active node may have another timeline with the same number
	Undone      bool // a restore has replaced this database

	Fork     wal.LSN        // where its WAL left the active node's history
	Replayed wal.History    // each timeline that it has replayed, with the end of its part
	Created  []wal.Timeline // by promotions of this node
}

// CloneReason says why the data directory must be cloned. It returns "" if a rewind will do.
func (r Rebuild) CloneReason() string {
	switch {
	case !r.Complete:
		return "its data directory is missing or incomplete"
	case r.Undone: // a clone keeps the old directory, and a rewind would lack WAL
		return "a restore has replaced its database"
	case r.Collides:
		return "two timelines may have the same number"
	case !r.Diverged:
		return "it lacks WAL, or its position is unknown"
	case r.RewindTried:
		return "a rewind has not helped"
	case r.replayedDiscardedWAL():
		return "it has replayed another node's discarded WAL"
	}
	return ""
}

// replayedDiscardedWAL reports whether the node was a standby after the fork. Its queries may have
// set hints for the commits of that time. A standby logs no hints, so a rewind would keep them, and
// they would hide rows.
func (r Rebuild) replayedDiscardedWAL() bool {
	from := r.Fork
	for _, part := range r.Replayed {
		if part.LSN > from && !slices.Contains(r.Created, part.Timeline) {
			return true
		}
		from = max(from, part.LSN)
	}
	return false
}
