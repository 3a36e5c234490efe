package cluster

import (
	"fmt"
	"strconv"
)

// FencingToken names one time of one node as the source of WAL: an epoch of the cluster,
// or the time in which the node serves a part that is cut off. The slots of a
// source bear it, so a standby that was told to follow the same node at another time
// gets nothing from it. It is a fencing token (Kleppmann, How to do distributed
// locking, 2016) that PostgreSQL itself checks. Lower-case letters and digits.
type FencingToken string

// FencingToken of the node that is active in the epoch.
func (e Epoch) FencingToken() FencingToken { return FencingToken(strconv.FormatUint(uint64(e), 10)) }

// FencingToken of the node that serves the part.
func (s Partition) FencingToken() FencingToken {
	return FencingToken(fmt.Sprintf("m%x", s.Since.UnixMilli()))
}

// WALOffer lets a standby take WAL of another one that has more, in an election that
// nobody could win for the lack of it.
type WALOffer struct {
	FencingToken FencingToken `json:"fencing_token"`
	Origins      []Origin     `json:"origins,omitempty"` // of the lender's WAL, see Answer.Line
}

// CatchUpToken is that of a lender which has promised the epoch: it ends with whatever
// comes of the election.
func CatchUpToken(e Epoch) FencingToken { return "l" + e.FencingToken() }

// Upstream is a node to take WAL from, in one of its tenures.
type Upstream struct {
	Node
	FencingToken FencingToken
}

// Upstream is the node that holds the leader lock, in the epoch it holds it for.
func (v View) Upstream() Upstream {
	return Upstream{v.Nodes[v.Leader.Node], v.Leader.Epoch.FencingToken()}
}
