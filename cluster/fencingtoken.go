package cluster

import (
	"strconv"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// FencingToken identifies one period in which a node is the source of WAL: an epoch, or its time
// as the active node of a minority. It consists of lower-case letters and digits.
//
// The token is part of the name of each replication slot, so PostgreSQL itself checks it. A standby
// that was set up for another period of the same node gets no WAL. See Kleppmann, "How to do
// distributed locking", 2016.
type FencingToken string

// FencingToken returns the token of the node that is active in the epoch.
func (e Epoch) FencingToken() FencingToken { return FencingToken(strconv.FormatUint(uint64(e), 10)) }

// FencingToken returns the token of the node that serves the minority.
func (s Partition) FencingToken() FencingToken {
	return FencingToken("m" + strconv.FormatInt(s.Since.UnixMilli(), 36)) // short, for the name of a slot
}

// WALOffer allows a WAL catch-up: a candidate streams from a standby that is further ahead but not
// eligible. Without that WAL, no node could win the election.
type WALOffer struct {
	FencingToken FencingToken `json:"fencing_token"`
	Origins      Origins      `json:"origins,omitempty"` // of the source's WAL
}

// CatchUpToken returns the token of a catch-up source that has promised epoch e. It is valid only
// until that election ends.
func CatchUpToken(e Epoch) FencingToken { return "l" + e.FencingToken() }

// Upstream is a node to stream WAL from, during one of its terms.
type Upstream struct {
	Node
	FencingToken FencingToken
	// ElectedAt is where the node's WAL ended when it was elected for this term; zero: unknown.
	ElectedAt wal.Position
}

// Upstream returns the node in the leader key, with the token of its epoch.
func (v View) Upstream() Upstream {
	up := Upstream{Node: v.Nodes[v.Leader.Node], FencingToken: v.Leader.Epoch.FencingToken()}
	if v.Elected.Epoch == v.Leader.Epoch {
		up.ElectedAt = v.Elected.Position()
	}
	return up
}
