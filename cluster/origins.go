package cluster

import (
	"slices"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Origin records which epoch's promotion created a timeline. It reveals timeline collisions: two
// promotions that do not know of each other may use the same number.
type Origin struct {
	Timeline wal.Timeline `json:"timeline"`
	Epoch    Epoch        `json:"epoch"`
}

// IsUnknownTo reports whether the promotion is earlier than the active node's, which does not list
// it.
func (o Origin) IsUnknownTo(active Leader) bool {
	return o.Epoch < active.Epoch && !slices.Contains(active.Origins, o)
}

// Origins lists promotions, oldest first.
type Origins []Origin

// Last returns the last promotion, or zero if there is none.
func (o Origins) Last() Origin {
	if len(o) == 0 {
		return Origin{}
	}
	return o[len(o)-1]
}

// Skips reports whether the list begins before a promotion, and lacks it.
func (o Origins) Skips(origin Origin) bool {
	return len(o) > 0 && o[0].Epoch < origin.Epoch && !slices.Contains(o, origin)
}

// UpTo returns the promotions that WAL on timeline tl contains.
func (o Origins) UpTo(tl wal.Timeline) (found Origins) {
	for _, origin := range o {
		if origin.Timeline <= tl {
			found = append(found, origin)
		}
	}
	return found
}

// Collide reports whether WAL on timeline tl comes from a promotion that the active node does not
// know. The active node may then have another timeline with the same number.
func (o Origins) Collide(active Leader, tl wal.Timeline) bool {
	return o.UpTo(tl).MayCollide(active)
}

// MayCollide is Collide for a data directory whose timeline is unknown.
func (o Origins) MayCollide(active Leader) bool {
	return len(o) > 0 && o.Last().IsUnknownTo(active)
}
