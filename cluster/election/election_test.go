package election

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// healthyTrio returns the ballot of three nodes whose active node, a, has died. b is ahead of c,
// and either of them may have confirmed the last commit.
func healthyTrio() Ballot {
	v := threeManagers()
	v.Elected = cluster.Assignment{Node: "a", Epoch: 5}
	v.Sync = cluster.SyncSet{Epoch: 5, Active: "a", Members: []string{"b", "c"}, K: 1}
	return Ballot{Epoch: 6, View: v, Answers: []Answer{answerAt("b", 200), answerAt("c", 100)}}
}

func answerAt(node string, lsn wal.LSN) Answer {
	return Answer{Node: node, Epoch: 6, Position: wal.Position{Timeline: 1, LSN: lsn}, SystemID: "1", Complete: cluster.Yes}
}

func setOption(b Ballot, node, name, value string) {
	if node == "" {
		b.View.Info.Options = cluster.Options{name: value}
		return
	}
	n := b.View.Nodes[node]
	n.Options = cluster.Options{name: value}
	b.View.Nodes[node] = n
}

func TestElectRequestsWALCatchUp(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Ballot)
		want   string
	}{
		"the furthest cannot be active": {func(b *Ballot) { b.Answers[0].NotReady = "not ready" }, "c from b"},
		"the furthest can be active":    {func(*Ballot) {}, " from "},
		"no eligible node":              {func(b *Ballot) { b.Answers[0].NotReady, b.Answers[1].NotReady = "not ready", "not ready" }, " from "},
		"too few answers":               {func(b *Ballot) { b.Answers = b.Answers[:1] }, " from "},
		"the WAL comes from a minority": {func(b *Ballot) { b.Answers[0].NotReady, b.Answers[0].Partition = "not ready", &cluster.Partition{} }, " from "},
		"the timelines may collide":     {func(b *Ballot) { b.Answers[0].NotReady, b.Answers[1].PromotedIn = "not ready", 5 }, " from "},
		"both are on the timeline of the latest promotion": {func(b *Ballot) {
			b.Answers[0].NotReady, b.Answers[0].PromotedIn, b.Answers[1].PromotedIn = "not ready", 5, 5
		}, "c from b"},
	} {
		b := healthyTrio()
		c.change(&b)
		if out := Elect(b); out.CatchUpNode+" from "+out.CatchUpSource != c.want {
			t.Errorf("%s: %q catches up from %q: %s", name, out.CatchUpNode, out.CatchUpSource, out.Reason)
		}
	}
}

func TestMaxLagOnFailover(t *testing.T) {
	const far = 500 << 20
	serveOnB := func(b *Ballot, fork wal.LSN) {
		promoteB(b, fork)
		b.Answers[0].Position.LSN = 2 * far
		b.Answers[0].Partition = &cluster.Partition{Fork: wal.Position{Timeline: 1, LSN: fork}}
	}
	// b has left timeline 1 at fork, and has written much. Then a was forced at forcedAt.
	abandonB := func(b *Ballot, fork, forcedAt wal.LSN) {
		promoteB(b, fork)
		b.Answers[0].Position.LSN, b.Answers = 2*far, b.Answers[:1]
		b.View.Sync.Floor.Timeline, b.View.Elected.Past = 4, wal.History{{Timeline: 1, LSN: forcedAt}}
	}
	for name, c := range map[string]struct {
		change          func(*Ballot)
		winner, catchUp string
	}{
		"far behind":               {func(*Ballot) {}, "", ""},
		"exactly at the limit":     {func(b *Ballot) { b.Answers[0].Position.LSN = far - 1<<20 }, "b", ""},
		"async began a moment ago": {func(b *Ballot) { b.View.Sync.Written, b.View.Sync.Floor.LSN = 0, far }, "", ""},
		"forced":                   {func(b *Ballot) { b.Forced, b.Target = true, "c" }, "c", ""},
		"forced, and not open yet": {func(b *Ballot) { b.View.Elected = cluster.Assignment{Node: "b", Epoch: 6} }, "b", ""},
		"it has followed a later winner": {func(b *Ballot) {
			promoteB(b, 100)
			b.Answers[0].PromotedIn = 6
		}, "b", ""},
		"a minority forked far behind":      {func(b *Ballot) { serveOnB(b, 100) }, "", ""},
		"a minority forked at the position": {func(b *Ballot) { serveOnB(b, far) }, "b", ""},
		"a minority is kept over a node that has the position": {func(b *Ballot) {
			serveOnB(b, 100)
			b.Answers[1].Position.LSN, b.Answers[1].LastWrite = far, &LastWrite{}
		}, "b", ""},
		"its WAL beyond the fork does not count": {func(b *Ballot) {
			b.View.Sync.Floor.Timeline, b.Answers[0].Position.LSN = 2, far+1
			b.View.Elected = cluster.Assignment{Node: "a", Epoch: 5, Past: wal.History{{Timeline: 1, LSN: 100}}}
		}, "", ""},
		"its timeline was abandoned":                   {func(b *Ballot) { abandonB(b, 100, 100) }, "", ""},
		"its timeline was abandoned, and forked first": {func(b *Ballot) { abandonB(b, 100, far) }, "", ""},
		"its timeline was abandoned near the position": {func(b *Ballot) { abandonB(b, far-100, far) }, "b", ""},
		"it served a minority from an abandoned timeline": {func(b *Ballot) {
			abandonB(b, 100, 100)
			a := &b.Answers[0]
			a.Partition = &cluster.Partition{Fork: a.Position}
			a.History, a.Position.Timeline = append(a.History, wal.Fork(a.Position)), 32
		}, "", ""},
		"its timeline forked before the oldest known fork": {func(b *Ballot) {
			abandonB(b, 100, 100)
			b.View.Elected.Past = wal.History{{Timeline: 3, LSN: 200}}
		}, "", ""},
		"it has more forks than the election has recorded": {func(b *Ballot) {
			abandonB(b, 100, 100)
			b.View.Elected.Past = wal.History{{Timeline: 2, LSN: 200}, {Timeline: 3, LSN: far}}
			b.Answers[0].Position.Timeline, b.Answers[0].History = 3, append(b.Answers[0].History, b.View.Elected.Past[0])
		}, "b", ""},
		"a restore has undone the position":       {func(b *Ballot) { promoteB(b, 100); b.View.Info.Restored = 2 }, "b", ""},
		"the last active node is behind it":       {func(b *Ballot) { b.Answers = []Answer{answerAt("a", 300)} }, "a", ""},
		"the last active node is not eligible":    {func(b *Ballot) { b.Answers[0] = answerAt("a", far); b.Answers[0].NotReady = "full" }, "", "c from a"},
		"an ineligible node is within the limit":  {func(b *Ballot) { b.Answers[0].Position.LSN, b.Answers[0].NotReady = far, "full" }, "", "c from b"},
		"an ineligible node has nothing to offer": {func(b *Ballot) { b.Answers[0].Position.LSN, b.Answers[0].NotReady = 100, "full" }, "", ""},
	} {
		b := healthyTrio()
		setOption(b, "", "sync_mode", "async")
		b.View.Sync = cluster.SyncSet{Epoch: 5, Active: "a", Floor: wal.Position{Timeline: 1}, Written: far}
		c.change(&b)
		out, catchUp := Elect(b), ""
		if out.CatchUpNode != "" {
			catchUp = out.CatchUpNode + " from " + out.CatchUpSource
		}
		if out.Winner != c.winner || catchUp != c.catchUp || out.Winner == "" && !strings.Contains(out.Reason, "--allow-data-loss") {
			t.Errorf("%s: %q wins, catch-up %q: %s", name, out.Winner, catchUp, out.Explain())
		}
	}
}

// elections lists changes to healthyTrio, each with the expected winner.
var elections = map[string]struct {
	change func(*Ballot)
	winner string
	reason string // a substring of the reason
}{
	"the furthest wins": {func(*Ballot) {}, "b", "furthest"},
	"one of two members of the sync set is not enough": {func(b *Ballot) { b.Answers = b.Answers[:1] }, "", "2 must answer"},
	"only members of the sync set are named": {func(b *Ballot) {
		b.View.Sync.Members = []string{"c", "d"}
	}, "", "of the sync set [c d], 2 must answer, but only [c] gave an answer that counts"},
	"the last active node is enough by itself":     {func(b *Ballot) { b.Answers = []Answer{answerAt("a", 200), answerAt("c", 100)} }, "a", "furthest"},
	"an incomplete copy does not count":            {func(b *Ballot) { b.Answers[1].Complete = cluster.No }, "", "2 must answer"},
	"a copy that may be incomplete does not count": {func(b *Ballot) { b.Answers[1].Complete = cluster.Unknown }, "", "2 must answer"},
	"a promise for another epoch does not count":   {func(b *Ballot) { b.Answers[1].Epoch = 7 }, "", "2 must answer"},
	"another database does not count":              {func(b *Ballot) { b.Answers[1].SystemID = "2" }, "", "2 must answer"},
	"an elected node without a sync set is enough by itself": {func(b *Ballot) {
		b.View.Elected, b.Answers = cluster.Assignment{Node: "c", Epoch: 6}, []Answer{answerAt("c", 100)}
	}, "c", "furthest"},
	"nobody answered": {func(b *Ballot) { b.Answers = nil }, "", "no node with a complete copy"},
	"the furthest is not eligible, and the rest may lack commits": {func(b *Ballot) { b.Answers[0].NotReady = "its unit x does not run" }, "", "that no eligible node has"},
	"the furthest is not eligible, but another is as far":         {func(b *Ballot) { b.Answers[0].NotReady, b.Answers[1].Position.LSN = "not ready", 200 }, "c", "furthest"},
	"WAL that only the last active node has was never acknowledged": {func(b *Ballot) {
		b.Answers = []Answer{answerAt("a", 300), answerAt("b", 200), answerAt("c", 100)}
		b.Answers[0].NotReady, b.Answers[2].NotReady = "its unit x does not run", "its unit x does not run"
	}, "b", "furthest"},
	"neither the last active node nor the furthest member is eligible": {func(b *Ballot) {
		b.Answers = []Answer{answerAt("a", 300), answerAt("b", 200), answerAt("c", 100)}
		b.Answers[0].NotReady, b.Answers[1].NotReady = "its unit x does not run", "its unit x does not run"
	}, "", "that no eligible node has"},
	"no_failover is respected":       {func(b *Ballot) { setOption(*b, "b", "no_failover", "true"); b.Answers[1].Position.LSN = 200 }, "c", ""},
	"preferred_primary breaks a tie": {func(b *Ballot) { setOption(*b, "", "preferred_primary", "c"); b.Answers[1].Position.LSN = 200 }, "c", ""},
	"preferred, but behind":          {func(b *Ballot) { setOption(*b, "", "preferred_primary", "c") }, "b", ""},
	"priority breaks a tie":          {func(b *Ballot) { setOption(*b, "c", "priority", "200"); b.Answers[1].Position.LSN = 200 }, "c", ""},
	"complete files break a tie":     {func(b *Ballot) { b.Answers[1].Files = cluster.Yes; b.Answers[1].Position.LSN = 200 }, "c", ""},
	"all files weigh more than priority and preference": {func(b *Ballot) {
		setOption(*b, "b", "priority", "200")
		setOption(*b, "", "preferred_primary", "b")
		b.Answers[1].Files, b.Answers[1].Position.LSN = cluster.Yes, 200
	}, "c", ""},
	"under uploads, the one that lacks fewer files": {func(b *Ballot) {
		setOption(*b, "b", "priority", "200")
		b.Answers[0].Lacks, b.Answers[1].Lacks, b.Answers[1].Position.LSN = 3000, 1, 200
	}, "c", ""},
	"the newest WAL wins without all files":             {func(b *Ballot) { b.Answers[1].Files = cluster.Yes }, "b", ""},
	"the name breaks a tie":                             {func(b *Ballot) { b.Answers[1].Position.LSN = 200 }, "b", ""},
	"a hand-over goes to its target":                    {func(b *Ballot) { b.Target = "c"; b.Answers[1].Position.LSN = 200 }, "c", ""},
	"a hand-over never goes to a target that is behind": {func(b *Ballot) { b.Target = "c" }, "b", ""},
	"the node that hands over counts, but does not win": {func(b *Ballot) {
		b.Exclude = []string{"a"}
		b.Answers = []Answer{answerAt("a", 200), answerAt("b", 200)}
	}, "b", ""},
	"an empty sync set: only its active node can win": {func(b *Ballot) { b.View.Sync = cluster.SyncSet{Epoch: 5, Active: "a"} }, "", "only a is known"},
	"an empty sync set: its active node wins": {func(b *Ballot) {
		b.View.Sync = cluster.SyncSet{Epoch: 5, Active: "a"}
		b.Answers = []Answer{answerAt("a", 1)}
	}, "a", ""},
	"an empty sync set: its active node has gone back in time": {func(b *Ballot) {
		b.View.Sync = cluster.SyncSet{Epoch: 5, Active: "a", Floor: wal.Position{Timeline: 1}, Written: 8200}
		b.Answers = []Answer{answerAt("a", 8000)}
	}, "", "Is the wrong disk mounted, or was it reverted to a snapshot"},
	"an empty sync set: its active node has crashed within a record": {func(b *Ballot) {
		b.View.Sync = cluster.SyncSet{Epoch: 5, Active: "a", Floor: wal.Position{Timeline: 1}, Written: 8192}
		b.Answers = []Answer{answerAt("a", 8000)}
	}, "a", ""},
	"async: as far as max_lag_on_failover allows": {func(b *Ballot) {
		setOption(*b, "", "sync_mode", "async")
		b.View.Sync = cluster.SyncSet{Epoch: 5, Active: "a"}
	}, "b", ""},
	"async: too far behind":                     {func(b *Ballot) { setOption(*b, "", "sync_mode", "async"); b.View.Sync.Written = 200 + 1<<20 + 1 }, "", "max_lag_on_failover"},
	"paused: only the last active node can win": {func(b *Ballot) { b.View.Info.Paused = &cluster.Pause{}; b.View.Elected.Node = "a" }, "", "no node that has answered can be active"},
	"paused: the last active node wins":         {func(b *Ballot) { b.View.Info.Paused = &cluster.Pause{}; b.View.Elected.Node = "b" }, "b", "furthest"},
	"paused: the target of a hand-over": {func(b *Ballot) {
		b.View.Info.Paused = &cluster.Pause{}
		b.Target = "c"
		b.Answers[1].Position.LSN = 200
	}, "c", ""},
	"a removed node does not count": {func(b *Ballot) { delete(b.View.Nodes, "c") }, "", "2 must answer"},
	"an aborted promotion without a sync set is ignored": {func(b *Ballot) {
		b.Answers = []Answer{answerAt("a", 300), answerAt("b", 200), answerAt("c", 300)}
		b.Answers[1].Position, b.Answers[1].PromotedIn = wal.Position{Timeline: 2, LSN: 300}, 6
		b.Answers[1].History = wal.History{{Timeline: 1, LSN: 200}}
		b.View.Sync.Epoch, b.View.Sync.Active = 5, "a"
	}, "a", "furthest"},
	"a promotion with a sync set is not ignored": {func(b *Ballot) {
		b.Answers = []Answer{answerAt("b", 200), answerAt("c", 300)}
		b.Answers[0].Position, b.Answers[0].PromotedIn = wal.Position{Timeline: 2, LSN: 300}, 5
		b.Answers[0].History = wal.History{{Timeline: 1, LSN: 200}}
	}, "", ""},
	"a winner that never took the lock is avoided": {func(b *Ballot) {
		b.View.Elected, b.View.Leader = cluster.Assignment{Node: "b", Epoch: 6}, cluster.Leader{Node: "a", Epoch: 5, Timeline: 1}
		b.Avoid, b.Answers[1].Position.LSN = StalledWinners(b.View), 200
	}, "c", ""},
	"a winner whose promotion failed is avoided": {func(b *Ballot) {
		b.View.Elected, b.View.Leader = cluster.Assignment{Node: "b", Epoch: 6}, cluster.Leader{Node: "b", Epoch: 6}
		b.Avoid, b.Answers[1].Position.LSN = StalledWinners(b.View), 200
	}, "c", ""},
	"another node may first catch up from an avoided one": {func(b *Ballot) {
		b.View.Elected, b.View.Leader = cluster.Assignment{Node: "b", Epoch: 6}, cluster.Leader{Node: "a", Epoch: 5, Timeline: 1}
		b.Avoid = StalledWinners(b.View)
	}, "", "b has 100 bytes"},
	"an avoided node wins if no other catches up": {func(b *Ballot) {
		b.View.Elected, b.View.Leader = cluster.Assignment{Node: "b", Epoch: 6}, cluster.Leader{Node: "a", Epoch: 5, Timeline: 1}
		b.Avoid, b.Urgent = StalledWinners(b.View), true
	}, "b", ""},
	"a winner that became active is not avoided": {func(b *Ballot) {
		b.View.Leader = cluster.Leader{Node: "a", Epoch: 5, Timeline: 1}
		b.Answers, b.Avoid = []Answer{answerAt("a", 200), answerAt("c", 100)}, StalledWinners(b.View)
	}, "a", ""},
	"before the first epoch any node can win":     {func(b *Ballot) { b.View.Sync = cluster.SyncSet{}; b.Answers = b.Answers[1:] }, "c", ""},
	"forced: the target wins":                     {func(b *Ballot) { b.Forced, b.Target, b.Answers = true, "c", b.Answers[1:] }, "c", "may be missing"},
	"forced: the target did not answer":           {func(b *Ballot) { b.Forced, b.Target = true, "a" }, "", "an operator chose a"},
	"forced: the target has an incomplete copy":   {func(b *Ballot) { b.Forced, b.Target, b.Answers[1].Complete = true, "c", cluster.No }, "", "an operator chose c"},
	"a database from before a restore cannot win": {func(b *Ballot) { b.View.Info.Restored = 2 }, "", ""},
	"a runner is not made active": {func(b *Ballot) {
		n := b.View.Nodes["b"]
		n.Kind = cluster.Runner
		b.View.Nodes["b"] = n
		b.Answers[1].Position.LSN = 200
	}, "c", ""},
	"WAL beyond the fork of a later timeline does not count":  {func(b *Ballot) { promoteB(b, 90) }, "", "2 must answer"},
	"WAL up to the fork of a later timeline is merely behind": {func(b *Ballot) { promoteB(b, 100) }, "b", ""},
}

func TestElect(t *testing.T) {
	for name, c := range elections {
		t.Run(name, func(t *testing.T) {
			b := healthyTrio()
			c.change(&b)
			out := Elect(b)
			if out.Winner != c.winner || !strings.Contains(out.Reason, c.reason) {
				t.Errorf("winner %q because %q, want %q because %q; rejected: %v", out.Winner, out.Reason, c.winner, c.reason, out.Rejected)
			}
			if len(out.Rejected)+len(out.Winner) == 0 && len(b.Answers) > 1 && out.Reason == "" {
				t.Error("the outcome has no winner, no reason and no rejected candidates")
			}
		})
	}
}

// promoteB puts b on timeline 2, which left timeline 1 at fork. c stays at 100 on timeline 1.
func promoteB(b *Ballot, fork wal.LSN) {
	b.Answers[0].Position = wal.Position{Timeline: 2, LSN: 300}
	b.Answers[0].History = wal.History{{Timeline: 1, LSN: fork}}
}

// Every node elects the same winner, whatever the order of the answers.
func TestElectDoesNotDependOnOrder(t *testing.T) {
	lsns := []wal.LSN{100, 200}
	for i := range 8 {
		b := healthyTrio()
		b.Answers = []Answer{answerAt("a", lsns[i&1]), answerAt("b", lsns[i>>1&1]), answerAt("c", lsns[i>>2&1])}
		r := b
		r.Answers = []Answer{b.Answers[2], b.Answers[0], b.Answers[1]}
		if x, y := Elect(b), Elect(r); x.Winner != y.Winner || x.Winner == "" {
			t.Errorf("%v: the winner depends on the order: %q or %q", b.Answers, x.Winner, y.Winner)
		}
	}
}

func threeManagers() cluster.View {
	v := cluster.View{Info: &cluster.Info{ID: "x", SystemID: "1"}, Nodes: map[string]cluster.Node{}}
	for _, n := range []string{"a", "b", "c"} {
		v.Nodes[n] = cluster.Node{Name: n, Kind: cluster.Manager}
	}
	return v
}

func TestUnknownDatabaseIsNotCalledDifferent(t *testing.T) {
	b := healthyTrio()
	b.Answers[1].SystemID = ""
	if got := invalidReason(b, b.Answers[1]); !strings.Contains(got, "not known yet") {
		t.Errorf("got %q", got)
	}
}
