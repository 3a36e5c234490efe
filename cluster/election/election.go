// Package election decides which node becomes active. [Elect] does so in the majority, and
// [ElectInMinority] during a network partition. [MinorityWins] decides which database is kept
// afterwards, and [Wait] how long an election waits for a minority. [Failback] decides when the
// preferred primary returns, and [FaultWatch] when the active node leaves a failing application.
package election

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Answer is a node's reply to an election. The node has durably promised to accept no WAL from an
// earlier epoch. Its position is therefore final: a former active node cannot get another
// acknowledgement from it.
type Answer struct {
	Node     string        `json:"node"`
	Epoch    cluster.Epoch `json:"epoch"`    // the promised epoch
	Position wal.Position  `json:"position"` // durable end of its WAL
	History  wal.History   `json:"history,omitempty"`
	SystemID string        `json:"system_id"`
	Complete cluster.Tri   `json:"complete"`            // its data directory is a complete copy
	NotReady string        `json:"not_ready,omitempty"` // why it cannot be active now; empty if it can
	Warning  string        `json:"warning,omitempty"`   // why it should win only if no other node can
	Files    cluster.Tri   `json:"files"`               // it has every file of the last active node
	Lacks    int           `json:"lacks,omitempty"`     // how many file changes it lacks

	// Unreplayed is how much WAL a promotion would first have to replay, in bytes.
	Unreplayed int64 `json:"unreplayed,omitempty"`
	// StaleFiles says why the node does not get new files. It weighs less than a warning.
	StaleFiles string `json:"stale_files,omitempty"`
	// TimedOutIn is the epoch in which the node last gave up a promotion that made no progress.
	TimedOutIn cluster.Epoch `json:"timed_out_in,omitempty"`
	// Address is nil if the node does not say whether it has the cluster's address.
	Address *cluster.AddressReport `json:"address,omitempty"`

	// PromotedIn is the epoch of the promotion that created the node's timeline. It is zero once
	// that promotion is known to have opened to clients.
	PromotedIn cluster.Epoch `json:"promoted_in,omitempty"`

	// Veto is set if the node has seen a newer state than Consul has now. Only Node is valid then.
	Veto bool `json:"veto,omitempty"`

	Partition *cluster.Partition `json:"partition,omitempty"`  // set if its WAL comes from a minority
	LastWrite *LastWrite         `json:"last_write,omitempty"` // read only after a partition; nil if unknown

	Origins cluster.Origins `json:"origins,omitempty"` // minority election: origins of all its timelines
	Verdict cluster.Verdict `json:"verdict,omitempty"` // minority election: its connectivity
	Serving bool            `json:"serving,omitempty"` // it may serve a minority, so Position is not final
}

// Ballot is the input of an election.
type Ballot struct {
	Epoch   cluster.Epoch // the epoch that the winner gets
	View    cluster.View
	Answers []Answer
	Target  string   // the target of a hand-over, which wins a tie
	Exclude []string // nodes that must not win, such as the one that hands over
	Avoid   []string // nodes that win only if no other can, the first of them first; see StalledWinners
	GiveUp  []string // minorities' nodes whose databases are kept only if no other node can win; see Wait.Apply
	// Forced is set if an operator chose Target and accepts that it may lack acknowledged commits.
	Forced bool
	// Claimed is set if the active node hands over because it has accepted the claim of Target.
	Claimed bool
	// Urgent is set if no node has been active for a long time. An avoided node, or one with a
	// warning, then wins without waiting for another node's WAL catch-up.
	Urgent bool
}

// Rejected is a candidate that did not win, with the reason.
type Rejected struct {
	Node   string `json:"node"`
	Reason string `json:"reason"`
}

// Outcome is the result of an election. If Winner is empty, no node may become active, and Reason
// explains what is missing.
type Outcome struct {
	Winner   string     `json:"winner"`
	Reason   string     `json:"reason"`
	Rejected []Rejected `json:"rejected,omitempty"`

	Majority string `json:"-"` // a node that answered from the majority; see ElectInMinority

	// See cluster.Assignment for these.
	Minority *cluster.KeptMinority `json:"-"`
	GivenUp  []string              `json:"-"`

	// CatchUpNode would win if it had the WAL of CatchUpSource, which is not eligible itself.
	CatchUpNode, CatchUpSource string `json:"-"`
}

// Elect chooses the next active node, or none. The same ballot gives the same outcome on every
// node.
//
// The winner holds every acknowledged commit, for these reasons:
//  1. If a group of answers satisfies SyncSet.Enough, one of them holds every acknowledged commit.
//  2. Positions along one timeline history are totally ordered, so the furthest answer of that
//     group holds them all.
//  3. The winner is at least as far as every answer of such a group, eligible or not. Any WAL
//     beyond its position was never acknowledged.
//
// A forced election gives up this guarantee, and so does sync_mode async. After a partition, the
// option heal may choose a minority's commits over the majority's; see MinorityWins.
func Elect(b Ballot) Outcome {
	if b.Forced {
		return electForced(b)
	}
	if b.Claimed {
		return electAfterClaim(b)
	}
	for _, a := range b.Answers {
		if a.Veto {
			return Outcome{Reason: a.Node + " has seen a newer state than Consul has. Was Consul restored from a snapshot?"}
		}
	}
	if out := electWithout(b, b.GiveUp); out.Winner != "" {
		return out
	}
	for avoid := b.Avoid; len(avoid) > 0; avoid = avoid[1:] {
		others := b
		others.Exclude, others.Avoid = slices.Concat(b.Exclude, avoid), nil
		if out := Elect(others); out.isProgress(b) {
			return out
		}
	}
	out := choose(b)
	if rest := b.withoutUnpublished().withoutLaterTimelines(); out.Winner == "" && len(rest.Answers) < len(b.Answers) {
		if retry := choose(rest); retry.Winner != "" {
			return retry
		}
	}
	return out
}

// Explain returns the reason, and why each node was rejected.
func (o Outcome) Explain() string {
	text := o.Reason
	for _, r := range o.Rejected {
		text += fmt.Sprintf("; %s: %s", r.Node, r.Reason)
	}
	return text
}

// isProgress reports whether an outcome has a winner, or a node that may first catch up.
func (o Outcome) isProgress(b Ballot) bool { return o.Winner != "" || o.CatchUpNode != "" && !b.Urgent }

// withCatchUp asks best to fetch the WAL of top, if top has more and no timelines can collide.
func (o Outcome) withCatchUp(best, top Answer) Outcome {
	isSafe := best.Partition == nil && top.Partition == nil && (best.PromotedIn == 0 || best.PromotedIn == top.PromotedIn)
	if isSafe && laterFirst(top.Position, best.Position) < 0 {
		o.CatchUpNode, o.CatchUpSource = best.Node, top.Node
	}
	return o
}

// MaxUnreplayed is how many bytes a standby may have left to replay. With more it takes no
// hand-over, and elections avoid it.
const MaxUnreplayed = 256 << 20

// choose avoids nodes with a warning first, then those with stale files, then those with a long
// replay. It avoids neither the target of a hand-over, which was chosen in spite of that, nor a
// node with the writes of a minority, which matter more.
func choose(b Ballot) Outcome {
	strict := b
	for _, avoid := range []struct{ staleFiles, longReplay bool }{{true, true}, {true, false}, {false, true}, {false, false}} {
		strict.Answers = slices.Clone(b.Answers)
		for i, a := range b.Answers {
			a.Warning = cmp.Or(a.Warning, b.addressWarning(a))
			if avoid.staleFiles {
				a.Warning = cmp.Or(a.Warning, a.StaleFiles)
			}
			if avoid.longReplay && a.Unreplayed > MaxUnreplayed {
				a.Warning = cmp.Or(a.Warning, "its replay is "+cluster.FormatBytes(a.Unreplayed)+" behind")
			}
			if a.Node != b.Target && a.Partition == nil {
				strict.Answers[i].NotReady = cmp.Or(a.NotReady, a.Warning)
			}
		}
		if out := chooseFurthest(strict); out.isProgress(b) {
			return out
		}
	}
	return chooseFurthest(b)
}

// chooseFurthest elects the best node that has every acknowledged commit.
func chooseFurthest(b Ballot) Outcome {
	e := classify(b)
	if i := slices.IndexFunc(b.Answers, Answer.serving); i >= 0 {
		return e.undecided(b.Answers[i].Node + " may still serve a minority partition, and its writes may have to be kept")
	}
	if len(e.valid) == 0 {
		return e.undecided("no node with a complete copy of the database has answered")
	}
	if top := e.valid[0]; b.isBelowFloor(top) {
		advice := "Start a node that has them"
		if b.View.Sync.Enough(e.counted) { // one of these nodes once had them
			advice = "Is the wrong disk mounted, or was it reverted to a snapshot?"
		}
		return e.undecided(fmt.Sprintf("acknowledged commits would be lost: the cluster had reached %s, but %s has only %s. %s",
			describeFloor(b.View.Sync.FloorOf(top.Node)), top.Node, top.Position, advice))
	}
	async := b.View.SyncMode() == cluster.Async
	if !async && !b.holdsAllCommits(e.counted) {
		return e.undecided(b.missingCommitsReason(e.counted))
	}
	if len(e.eligible) == 0 {
		return e.undecided("no node that has answered can be active")
	}
	slices.SortFunc(e.eligible, func(x, y Answer) int { return bestFirst(b, x, y) })
	best, top := e.eligible[0], e.valid[0]
	switch behind := int64(top.Position.LSN) - int64(best.Position.LSN); {
	case best.Partition == nil && b.waitsForMinority(top):
		return e.undecided(top.Node + " has served a minority, and no eligible node has those writes")
	case async:
		if lag := b.lag(best, e.valid); lag > b.View.Options("").Int("max_lag_on_failover") {
			return e.undecided(fmt.Sprintf("%s is %d bytes behind the last known position of the active node, more than max_lag_on_failover. "+
				"To accept that loss, run 'understudy cluster set-active --allow-data-loss %[1]s'", best.Node, lag)).withCatchUp(best, top)
		}
	case behind > 0 && !b.holdsAllCommits(e.notAheadOf(best)), b.isBelowFloor(best):
		reason := fmt.Sprintf("%s has %d bytes of WAL that no eligible node has, and they may hold acknowledged commits", top.Node, behind)
		return e.undecided(reason).withCatchUp(best, top)
	}
	for _, a := range e.eligible[1:] {
		e.reject(a.Node, lossReason(b, best, a))
	}
	out := Outcome{Winner: best.Node, Reason: fmt.Sprintf("%s is furthest ahead, at %s", best.Node, best.Position), Rejected: e.rejected}
	if best.Node == b.Target {
		out.Reason = fmt.Sprintf("%s is the target of the hand-over, at %s", best.Node, best.Position)
	}
	if b.hasKeptMinority(best) {
		out.Minority = b.View.Elected.Minority
	}
	if best.Partition != nil {
		out.Minority = &cluster.KeptMinority{Node: best.Node, Position: best.Position, Partition: *best.Partition}
		out.Reason = fmt.Sprintf("%s has the database of a minority partition, which is kept, at %s", best.Node, best.Position)
	}
	return out
}

// maxPastForks bounds Assignment.Past. A node that is further behind gets the full history from the
// active node.
const maxPastForks = 16

// Past returns Assignment.Past for a node: its latest forks, ending with its current position. It
// returns nil if the node has not answered.
func (b Ballot) Past(node string) wal.History {
	for _, a := range b.Answers {
		if a.Node == node {
			forks := append(slices.Clone(a.History), wal.Fork{Timeline: a.Position.Timeline, LSN: a.Position.LSN})
			return forks[max(0, len(forks)-maxPastForks):]
		}
	}
	return nil
}

// electorate holds the answers of a ballot, sorted by what they are good for.
type electorate struct {
	valid    []Answer // complete copies on the surviving history, furthest first
	eligible []Answer // the valid nodes that can be active
	counted  []string // nodes whose acknowledgements the furthest valid node accounts for
	rejected []Rejected
}

// classify sorts the answers of a ballot into an electorate.
func classify(b Ballot) *electorate {
	e := &electorate{}
	b.Answers = clearRejoined(b)
	tip, found := survivingTip(b)
	for _, a := range b.Answers {
		switch reason := invalidReason(b, a); {
		case reason != "":
			e.reject(a.Node, reason)
			continue
		case !found || !tip.descendsFrom(a):
			e.reject(a.Node, fmt.Sprintf("its WAL at %s has diverged from timeline %d", a.Position, tip.Position.Timeline))
		default:
			e.valid = append(e.valid, a)
		}
		if found && (tip.accountsFor(a) || b.missedPromotion(a)) {
			e.counted = append(e.counted, a.Node)
		}
	}
	slices.SortFunc(e.valid, furthestFirst)
	for _, a := range e.valid {
		if reason := ineligibleReason(b, a); reason != "" {
			e.reject(a.Node, reason)
		} else {
			e.eligible = append(e.eligible, a)
		}
	}
	return e
}

func (e *electorate) reject(node, reason string) {
	e.rejected = append(e.rejected, Rejected{node, reason})
}

func (e *electorate) undecided(reason string) Outcome {
	return Outcome{Reason: reason, Rejected: e.rejected}
}

// notAheadOf returns the valid nodes that have no WAL beyond a's.
func (e *electorate) notAheadOf(a Answer) (names []string) {
	for _, s := range e.valid {
		if s.Position.LSN <= a.Position.LSN {
			names = append(names, s.Node)
		}
	}
	return names
}

func (a Answer) serving() bool { return a.Serving }

// invalidReason returns why an answer proves nothing about acknowledged commits, or "".
func invalidReason(b Ballot, a Answer) string {
	_, member := b.View.Nodes[a.Node]
	aborted := AbortedPromotion(b.View, a)
	switch {
	case !member:
		return "it is not a member"
	case a.Epoch != b.Epoch:
		return fmt.Sprintf("it has not promised epoch %d", b.Epoch)
	case a.Complete != cluster.Yes:
		return "its data directory is not a complete copy"
	case b.View.IsUndoneWith(a.Partition, a.Position.Timeline, a.History):
		return "its database is from before the last restore"
	case aborted != "":
		return aborted
	case b.View.Info != nil && a.SystemID != b.View.Info.SystemID:
		if a.SystemID == "" { // as just after a boot
			return "the system identifier of its database is not known yet"
		}
		return "it has a different database, with system identifier " + a.SystemID
	}
	return ""
}

// AbortedPromotion describes the aborted promotion that a node's WAL comes from, or returns "". The
// number of such a timeline may collide with one in the cluster's history.
func AbortedPromotion(v cluster.View, a Answer) string {
	if a.PromotedIn > 0 && a.PromotedIn < v.Sync.Epoch && v.SyncMode() != cluster.Async {
		return fmt.Sprintf("its timeline %d comes from an aborted promotion in epoch %d", a.Position.Timeline, a.PromotedIn)
	}
	return ""
}

// ineligibleReason returns why a node must not become active, or "".
func ineligibleReason(b Ballot, a Answer) string {
	switch {
	case a.NotReady != "":
		return a.NotReady
	case b.View.Nodes[a.Node].Kind != cluster.Manager:
		return "it is a " + string(b.View.Nodes[a.Node].Kind)
	case b.View.Options(a.Node).Bool("no_failover"):
		return "it has no_failover set"
	case a.Node == b.View.Sync.Active && b.isBelowFloor(a) && !b.Forced:
		return "it lacks WAL that it has written itself. Is the wrong disk mounted, or was it reverted to a snapshot?"
	case b.View.Paused() && a.Node != cmp.Or(b.Target, b.View.Elected.Node):
		return "the cluster is paused"
	case slices.Contains(b.Exclude, a.Node):
		return "it is handing over, or it was elected and did not take over"
	}
	return ""
}

// furthestFirst orders answers along one timeline history, and by name if they are equal.
func furthestFirst(x, y Answer) int {
	return cmp.Or(laterFirst(x.Position, y.Position), strings.Compare(x.Node, y.Node))
}

// laterFirst orders positions along one timeline history.
func laterFirst(x, y wal.Position) int {
	return cmp.Or(cmp.Compare(y.Timeline, x.Timeline), cmp.Compare(y.LSN, x.LSN))
}

// bestFirst orders eligible nodes: by WAL position, then the target of a hand-over, then by files,
// preferred_primary, priority and name.
func bestFirst(b Ballot, x, y Answer) int {
	first := func(node string) int {
		return cmp.Compare(cluster.TriOf(y.Node == node), cluster.TriOf(x.Node == node))
	}
	return cmp.Or(
		cmp.Compare(y.Position.LSN, x.Position.LSN),
		first(b.Target),
		cmp.Compare(y.Files, x.Files),
		cmp.Compare(x.Lacks, y.Lacks),
		first(b.View.Options("").Get("preferred_primary")),
		cmp.Compare(b.View.Options(y.Node).Int("priority"), b.View.Options(x.Node).Int("priority")),
		strings.Compare(x.Node, y.Node))
}

// ByPreference sorts nodes by the operator's options, the best first.
func ByPreference(v cluster.View, nodes []string) []string {
	return slices.SortedFunc(slices.Values(nodes), func(x, y string) int {
		return bestFirst(Ballot{View: v}, Answer{Node: x}, Answer{Node: y})
	})
}

// lossReason explains why the winner ranks before another eligible node.
func lossReason(b Ballot, won, lost Answer) string {
	if won.Position.LSN > lost.Position.LSN {
		return fmt.Sprintf("it is %d bytes behind %s", won.Position.LSN-lost.Position.LSN, won.Node)
	}
	if won.Node == b.Target {
		return won.Node + " is the target of the hand-over"
	}
	if won.Files > lost.Files || won.Lacks < lost.Lacks {
		return "it may lack files that " + won.Node + " has"
	}
	return fmt.Sprintf("it is equally far, but %s comes first by preferred_primary, priority or name", won.Node)
}

// missingCommitsReason explains which answers an election still needs.
func (b Ballot) missingCommitsReason(answered []string) string {
	s := b.View.Sync
	if s.Enough(answered) && b.allMissedFloor(answered) {
		return fmt.Sprintf("acknowledged commits would be lost: the cluster had reached %s, but %v left it earlier. "+
			"Is the wrong disk mounted, or was it reverted to a snapshot?", s.Floor, answered)
	}
	if s.K == 0 && slices.ContainsFunc(b.Answers, func(a Answer) bool { return a.Node == s.Active }) {
		return fmt.Sprintf("only %s is known to hold every acknowledged commit, and its answer does not count", s.Active)
	}
	if s.K == 0 {
		return fmt.Sprintf("only %s is known to hold every acknowledged commit, and it has not answered", s.Active)
	}
	heard := "none"
	if members := slices.DeleteFunc(slices.Clone(answered), func(n string) bool { return !slices.Contains(s.Members, n) }); len(members) > 0 {
		heard = fmt.Sprint("only ", members)
	}
	return fmt.Sprintf("acknowledged commits could be lost: of the sync set %v, %d must answer, but %s gave an answer that counts",
		s.Members, s.Needed(), heard)
}

// Record is the Data of EventElected.
type Record struct {
	From     string     `json:"from"` // the previously elected node
	Winner   string     `json:"winner"`
	Rejected []Rejected `json:"rejected"`
	Answers  []Answer   `json:"answers"`
	Silent   []Rejected `json:"silent,omitempty"` // nodes that did not answer, and why
	Detected time.Time  `json:"detected"`         // when the election began
	AskedMs  int64      `json:"asked_ms"`         // time until enough answers had arrived
}
