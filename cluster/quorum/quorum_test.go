package quorum

import (
	"math/bits"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

var four = []string{"a", "b", "c", "d"}

func subset(mask int) (names []string) {
	for i, n := range four {
		if mask&(1<<i) != 0 {
			names = append(names, n)
		}
	}
	return names
}

// quorums returns every quorum over four nodes.
func quorums() (all []cluster.Quorum) {
	all = append(all, cluster.Quorum{})
	for mask := 1; mask < 1<<len(four); mask++ {
		for k := 1; k <= bits.OnesCount(uint(mask)); k++ {
			all = append(all, cluster.Quorum{Members: subset(mask), K: k})
		}
	}
	return all
}

// covered is a brute-force version of Covers. It tries every group that can acknowledge a commit
// against every group that satisfies an election.
func covered(s cluster.SyncSet, q cluster.Quorum) bool {
	for acked := range 1 << len(four) {
		who := subset(acked)
		if len(who) < q.K || len(without(who, q.Members...)) > 0 {
			continue
		}
		for heard := range 1 << len(four) {
			answered := subset(heard)
			meets := slices.ContainsFunc(answered, func(n string) bool { return slices.Contains(who, n) })
			if !slices.Contains(answered, s.Active) && s.Enough(answered) && !meets {
				return false
			}
		}
	}
	return true
}

func TestCoveredAgreesWithBruteForce(t *testing.T) {
	for _, published := range quorums() {
		s := cluster.SyncSet{Epoch: 1, Active: "x", Members: published.Members, K: published.K}
		for _, q := range quorums() {
			if got, want := Covers(s, q), covered(s, q); got && !want {
				t.Fatalf("%+v covers %s: %v, but an election could miss an acknowledged commit", s, q, got)
			}
		}
	}
}

// For every pair of quorums, Plan gets from one to the other. After each step, the published
// set covers PostgreSQL's quorum.
func TestPlanKeepsElectionsSafe(t *testing.T) {
	for _, from := range quorums() {
		for _, want := range quorums() {
			published := cluster.SyncSet{Epoch: 1, Active: "x", Members: from.Members, K: from.K}
			effect, steps := from, 0
			for ; steps < 6; steps++ {
				step := Plan(published, effect, want, true)
				if step.Publish != nil {
					published = *step.Publish
				}
				if step.Apply != nil {
					effect = *step.Apply
				}
				if !covered(published, effect) {
					t.Fatalf("from %s to %s: %+v published over %s", from, want, published, effect)
				}
				if step.Publish == nil && step.Apply == nil {
					break
				}
			}
			if steps > 3 || !effect.Equal(want) || !slices.Equal(published.Members, want.Members) || published.K != want.K {
				t.Fatalf("from %s to %s: ended with %+v over %s after %d steps", from, want, published, effect, steps)
			}
		}
	}
}

func TestPlanWaitsForEarlierWAL(t *testing.T) {
	published := cluster.SyncSet{Epoch: 1, Active: "x", Members: []string{"a", "b"}, K: 1}
	want := cluster.Quorum{Members: []string{"b"}, K: 1}
	step := Plan(published, want, want, false)
	if !step.Wait || step.Publish != nil {
		t.Errorf("a member was dropped before the others had what it may have acknowledged: %+v", step)
	}
}

func TestDesiredQuorum(t *testing.T) {
	for name, c := range map[string]struct {
		mode     cluster.SyncMode
		managers int
		standbys []string
		want     cluster.Quorum
	}{
		"trio":                         {cluster.Available, 3, []string{"b", "c"}, cluster.Quorum{Members: []string{"b", "c"}, K: 1}},
		"trio with one standby":        {cluster.Available, 3, []string{"b"}, cluster.Quorum{Members: []string{"b"}, K: 1}},
		"trio alone":                   {cluster.Available, 3, nil, cluster.Quorum{}},
		"trio alone, strict":           {cluster.Strict, 3, nil, cluster.Quorum{Members: nil, K: 1}},
		"pair":                         {cluster.Available, 2, []string{"b"}, cluster.Quorum{Members: []string{"b"}, K: 1}},
		"five":                         {cluster.Available, 5, []string{"b", "c", "d", "e"}, cluster.Quorum{Members: []string{"b", "c", "d", "e"}, K: 2}},
		"five, one standby":            {cluster.Available, 5, []string{"b"}, cluster.Quorum{Members: []string{"b"}, K: 1}},
		"async":                        {cluster.Async, 3, []string{"b", "c"}, cluster.Quorum{}},
		"a single manager never waits": {cluster.Strict, 1, nil, cluster.Quorum{}},
	} {
		if got := Desired(c.mode, c.managers, c.standbys); !got.Equal(c.want) {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

// In each case, a is elected and b was active.
func TestInitialQuorum(t *testing.T) {
	for name, c := range map[string]struct {
		mode     cluster.SyncMode
		standbys []string
		want     cluster.Quorum
	}{
		"trio: without the one that was active": {cluster.Available, []string{"b", "c"}, cluster.Quorum{Members: []string{"c"}, K: 1}},
		"pair: there is no other":               {cluster.Available, []string{"b"}, cluster.Quorum{Members: []string{"b"}, K: 1}},
		"five":                                  {cluster.Available, []string{"b", "c", "d", "e"}, cluster.Quorum{Members: []string{"c", "d", "e"}, K: 2}},
		"strict waits for any":                  {cluster.Strict, []string{"b", "c"}, cluster.Quorum{Members: []string{"b", "c"}, K: 1}},
		"async waits for no standby":            {cluster.Async, []string{"b", "c"}, cluster.Quorum{}},
	} {
		v := cluster.View{
			Info:  &cluster.Info{Options: cluster.Options{"sync_mode": string(c.mode)}},
			Nodes: map[string]cluster.Node{"a": {Name: "a", Kind: cluster.Manager}},
			Sync:  cluster.SyncSet{Active: "b", Members: []string{"a"}, K: 1},
		}
		for _, n := range c.standbys {
			v.Nodes[n] = cluster.Node{Name: n, Kind: cluster.Manager}
		}
		if got := Initial(v, c.standbys); !got.Equal(c.want) {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

// In each case, a published the set {b}.
func TestNarrow(t *testing.T) {
	published := cluster.SyncSet{Active: "a", Members: []string{"b"}, K: 1}
	for name, c := range map[string]struct {
		k                       int
		others, streaming, want []string
	}{
		"a member stays, and a joining manager stays out": {1, []string{"b", "c"}, nil, []string{"b"}},
		"a manager enters when it streams":                {1, []string{"b", "c"}, []string{"c"}, []string{"b", "c"}},
		"the former active node counts as a member":       {1, []string{"a", "c", "d"}, []string{"c"}, []string{"a", "c"}},
		"a removed member leaves":                         {1, []string{"c", "d"}, []string{"b", "c"}, []string{"c"}},
		"k never shrinks":                                 {2, []string{"b", "c", "d"}, []string{"b"}, []string{"b", "c", "d"}},
	} {
		want := cluster.Quorum{Members: c.want, K: c.k}
		if got := Narrow(cluster.Quorum{Members: c.others, K: c.k}, published, c.streaming); !got.Equal(want) {
			t.Errorf("%s: %s, want %s", name, got, want)
		}
	}
}

func TestIsWorthWaitingForAJoin(t *testing.T) {
	want := cluster.Quorum{Members: []string{"b", "c", "d"}, K: 2}
	db := cluster.Database{Standbys: []cluster.Downstream{{Name: cluster.CloneName}, {Name: "b"}}}
	if IsWorthWaiting(want, 2, want.Members, nil, cluster.Database{Standbys: db.Standbys[:1]}) {
		t.Error("the winner waits for a clone that does not complete the quorum")
	}
	if !IsWorthWaiting(want, 2, want.Members, nil, db) {
		t.Error("the winner does not wait for the clone of a join")
	}
	if IsWorthWaiting(want, 2, []string{"b", "c"}, nil, db) {
		t.Error("the winner waits for the clone of a removed node")
	}
	if IsWorthWaiting(want, 2, want.Members, []cluster.Report{{}}, db) {
		t.Error("the winner waits for a clone whose node reports no progress")
	}
}

func TestIsWorthWaiting(t *testing.T) {
	pair := cluster.Quorum{Members: []string{"b"}, K: 1}
	trio := cluster.Quorum{Members: []string{"b", "c"}, K: 1}
	for _, c := range []struct {
		name    string
		quorum  cluster.Quorum
		others  []string
		missing []cluster.Report
		want    bool
	}{
		{"one standby makes progress", trio, trio.Members, []cluster.Report{{}, {ProgressIn: 2}}, true},
		{"its progress is from an earlier epoch", trio, trio.Members, []cluster.Report{{ProgressIn: 1}}, false},
		{"the silent nodes could serve alone", trio, trio.Members, nil, false},
		{"the only standby is silent", pair, pair.Members, nil, true},
		{"the only standby makes no progress", pair, pair.Members, []cluster.Report{{}}, false},
		{"the only standby was replaced", pair, []string{"c"}, nil, false},
		{"the only standby was removed", pair, nil, nil, false},
	} {
		if got := IsWorthWaiting(c.quorum, 2, c.others, c.missing, cluster.Database{}); got != c.want {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}
