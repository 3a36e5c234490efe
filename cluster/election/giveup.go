package election

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// electForced elects the target if it has answered and can be active at all.
func electForced(b Ballot) Outcome {
	reason := "it has not answered"
	for _, a := range b.Answers {
		if a.Node != b.Target {
			continue
		}
		if reason = cmp.Or(invalidReason(b, a), ineligibleReason(b, a)); reason == "" {
			reason = fmt.Sprintf("an operator chose %s, at %s, and accepts that acknowledged commits may be missing there", a.Node, a.Position)
			return Outcome{Winner: a.Node, Reason: reason, GivenUp: b.minoritiesBesides(a.Node)}
		}
	}
	return Outcome{Reason: "an operator chose " + b.Target, Rejected: []Rejected{{b.Target, reason}}}
}

// PromotionYields reports whether the node self ends its promotion for the winner of a claim. In
// strict, a promotion waits for a standby. The winner keeps its own database and never becomes one,
// so without a third manager that wait has no end.
func PromotionYields(v cluster.View, self, winner string) bool {
	others := slices.DeleteFunc(v.Managers(), func(name string) bool { return name == self })
	waitsForStandby := v.SyncMode() == cluster.Strict && !v.Leader.Ready
	return waitsForStandby && !v.Paused() && slices.Equal(others, []string{winner})
}

// electAfterClaim keeps no other minority's database than the target's. The node that hands over
// reports no last write, but it has compared its writes only with those of the target.
func electAfterClaim(b Ballot) Outcome {
	b.Claimed = false
	out := Elect(b)
	if out.Minority != nil && out.Winner != b.Target {
		return Outcome{Reason: fmt.Sprintf("only the claim of %s was accepted, and not one of %s", b.Target, out.Winner), Rejected: out.Rejected}
	}
	return out
}

// electWithout holds an election in which the minorities' databases of some nodes are given up.
// Such a node still counts for the sync set, as if its WAL ended at the fork: it has confirmed no
// commit beyond that. One that has forgotten the minority may have, and does not count.
func electWithout(b Ballot, nodes []string) Outcome {
	if len(nodes) == 0 {
		return Outcome{}
	}
	all := b.Answers
	b.GiveUp, b.Answers = nil, nil
	for _, a := range all {
		if !slices.Contains(nodes, a.Node) {
			b.Answers = append(b.Answers, a)
		} else if a.Partition != nil {
			b.Answers = append(b.Answers, a.atFork())
		}
	}
	if slices.ContainsFunc(nodes, b.isNewlyElected) { // it was enough by itself only with that database
		b.View.Elected = cluster.Assignment{}
	}
	out := Elect(b)
	out.GivenUp = slices.Concat(nodes, out.GivenUp)
	return out
}

// atFork returns the answer of a minority's node without the minority's WAL. It cannot win.
func (a Answer) atFork() Answer {
	fork := a.Partition.Fork
	return Answer{
		Node: a.Node, Epoch: a.Epoch, SystemID: a.SystemID, Complete: a.Complete, Position: fork,
		History:  slices.DeleteFunc(slices.Clone(a.History), func(f wal.Fork) bool { return f.Timeline >= fork.Timeline }),
		NotReady: "its minority's database is given up",
	}
}

// minoritiesBesides returns the other nodes that have given a final answer with a minority's
// database.
func (b Ballot) minoritiesBesides(node string) (nodes []string) {
	for _, a := range b.Answers {
		if a.Partition != nil && !a.Serving && a.Node != node {
			nodes = append(nodes, a.Node)
		}
	}
	return nodes
}

// StalledWinners returns the nodes that have won since a node was last active, the latest last.
// They did not take the lock, or their promotion failed.
func StalledWinners(v cluster.View) []string {
	last := v.Elected
	if last.Node == "" || last.Epoch <= v.Leader.Epoch && v.Leader.Timeline != 0 {
		return nil
	}
	return stalledUpTo(last)
}

// AvoidingTimedOutWinner counts the last winner as stalled if it has given up waiting for standbys.
// It has the latest timeline, so it would otherwise win every election, and wait in vain again.
//
// A winner that was only interrupted in that wait is not avoided. It would need a clone if another
// node won, while its standbys may need only a rewind. With two managers, writes would wait for
// that clone. So the first winner then gets a second epoch, in which its standby may rewind again.
func (b Ballot) AvoidingTimedOutWinner() Ballot {
	last := b.View.Elected
	if len(b.View.Managers()) == 2 && last.Epoch == b.View.Sync.Epoch+1 {
		return b
	}
	if slices.ContainsFunc(b.Answers, func(a Answer) bool { return a.Node == last.Node && a.TimedOutIn == last.Epoch }) {
		b.Avoid = stalledUpTo(last)
	}
	return b
}

func stalledUpTo(last cluster.Assignment) []string {
	return append(slices.DeleteFunc(slices.Clone(last.Stalled), func(n string) bool { return n == last.Node }), last.Node)
}

// IsGivenUp reports whether the last election has given up the minority's database of a, and that
// node has not served since.
func IsGivenUp(v cluster.View, a Answer) bool {
	return slices.Contains(v.Elected.GivenUp, a.Node) && a.Partition.ServedAt.Sub(v.Elected.At) <= ClockSkew
}
