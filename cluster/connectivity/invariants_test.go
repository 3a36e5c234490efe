package connectivity

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// worse orders the verdicts from best to worst. A better input never gives a worse verdict.
var worse = []cluster.Verdict{cluster.Majority, cluster.Undecided, cluster.Minority, cluster.Isolated}

// TestJudgeEnumerated checks Judge's invariants for every observation of one to four voters,
// after every kind of previous judgement.
func TestJudgeEnumerated(t *testing.T) {
	pasts := map[string]Judgement{
		"start":                 {},
		"majority":              {Verdict: cluster.Majority},
		"cut for less":          {Verdict: cluster.Undecided, lastMajority: noon.Add(-after + 1)},
		"cut for long":          {Verdict: cluster.Undecided, lastMajority: noon.Add(-after)},
		"minority":              {Verdict: cluster.Minority, lastMajority: noon.Add(-time.Hour), wasCutOff: true},
		"isolated":              {Verdict: cluster.Isolated, lastMajority: noon.Add(-time.Hour), wasCutOff: true},
		"healing":               {Verdict: cluster.Undecided, healingSince: noon.Add(-after/5 + 1), wasCutOff: true},
		"healed":                {Verdict: cluster.Undecided, healingSince: noon.Add(-after / 5), wasCutOff: true},
		"cut off, then unknown": {Verdict: cluster.Undecided, wasCutOff: true},
	}
	outsides := [][]Outside{nil, {{"gw", cluster.Unknown}}, {{"gw", cluster.No}}, {{"gw", cluster.Yes}},
		{{"gw", cluster.No}, {"t", cluster.Unknown}}, {{"gw", cluster.No}, {"t", cluster.No}}, {{"gw", cluster.No}, {"t", cluster.Yes}}}
	seen := 0
	for past, before := range pasts {
		for _, leader := range []cluster.Tri{cluster.Unknown, cluster.No, cluster.Yes} {
			for _, outside := range outsides {
				for peers := range 4 {
					results := make([]ProbeResult, peers)
					for {
						seen++
						checkJudgement(t, past, before, leader, outside, results)
						if !next(results) {
							break
						}
					}
				}
			}
		}
	}
	if want := len(pasts) * 3 * len(outsides) * (1 + 4 + 16 + 64); seen != want {
		t.Errorf("walked %d observations, want %d", seen, want)
	}
}

// next increments results as a number in base 4, and reports whether it did not overflow.
func next(results []ProbeResult) bool {
	for i := range results {
		if results[i] < ProbeSilent {
			results[i]++
			return true
		}
		results[i] = ProbeUnknown
	}
	return false
}

func observed(leader cluster.Tri, outside []Outside, results []ProbeResult) Observation {
	c := Observation{Self: "node0", Voters: []string{"node0"}, RaftLeader: leader,
		Contacts: map[string]Contact{}, Fresh: time.Second, Outside: outside}
	for i, r := range results {
		name := fmt.Sprintf("node%d", i+1)
		c.Voters = append(c.Voters, name)
		c.Contacts[name] = unreachable(r, noon)
		if r == ProbeAnswered {
			c.Contacts[name] = Contact{}.Next(noon, r)
		}
	}
	return c
}

func checkJudgement(t *testing.T, past string, before Judgement, leader cluster.Tri, outside []Outside, results []ProbeResult) {
	t.Helper()
	got := observed(leader, outside, results).Judge(noon, after, before)
	at := fmt.Sprintf("after %s, leader %s, outside %v, peers %v: %s (%s)", past, leader, outside, results, got.Verdict, got.Reason)

	count := func(r ProbeResult) (n int) {
		for _, x := range results {
			if x == r {
				n++
			}
		}
		return n
	}
	answered, unknown := 1+count(ProbeAnswered), count(ProbeUnknown)
	majority := answered*2 > len(results)+1
	wasCutOff := got.Verdict == cluster.Minority || got.Verdict == cluster.Isolated

	if !slices.Contains(worse, got.Verdict) || got.Reason == "" {
		t.Errorf("%s: no verdict or no reason", at)
	}
	if len(got.Reached) != answered || len(got.Reached)+len(got.Missing) != len(results)+1 {
		t.Errorf("%s: reached %v, missing %v", at, got.Reached, got.Missing)
	}
	if wasCutOff && (before.lastMajority.IsZero() || noon.Sub(before.lastMajority) < after) {
		t.Errorf("%s: minority_after has not passed", at)
	}
	if wasCutOff && (majority || leader != cluster.No) {
		t.Errorf("%s: a majority answers, or Consul may have a leader", at)
	}
	if wasCutOff && (answered+unknown)*2 > len(results)+1 {
		t.Errorf("%s: the unknown voters could be a majority", at)
	}
	if got.Verdict == cluster.Majority && !majority && leader != cluster.Yes {
		t.Errorf("%s: there is no majority", at)
	}
	if got.Verdict == cluster.Isolated && (len(outside) == 0 || answered > 1 || count(ProbeRefused) > 0 ||
		slices.ContainsFunc(outside, func(o Outside) bool { return o.Reached != cluster.No })) {
		t.Errorf("%s: something was reached, or may have been", at)
	}
	if got.wasCutOff != (got.Verdict != cluster.Majority && (before.wasCutOff || wasCutOff)) {
		t.Errorf("%s: wasCutOff is wrong", at)
	}
	rank := slices.Index(worse, got.Verdict)
	for i := range results {
		better := slices.Clone(results)
		better[i] = ProbeAnswered
		if b := observed(leader, outside, better).Judge(noon, after, before); slices.Index(worse, b.Verdict) > rank {
			t.Errorf("%s: is %s when node%d answers", at, b.Verdict, i+1)
		}
	}
	if b := observed(cluster.Yes, outside, results).Judge(noon, after, before); b.Verdict != cluster.Majority {
		t.Errorf("%s: is %s when Consul has a leader", at, b.Verdict)
	}
}

// round is one round of observations by one of three nodes: the results of its probes, whether
// Consul has a leader, and how many rounds ago that leader was heard.
type round struct {
	node2, node3 ProbeResult
	leader       cluster.Tri
	heard        int
}

// TestJudgeSequences compares Judge with a simple model, for every sequence of six one-second
// rounds. In the model, a node is in the minority if it is cut off now, has seen two probes fail in
// a row, and has had no contact with the majority for three seconds.
func TestJudgeSequences(t *testing.T) {
	const rounds, lasts = 6, 3
	kinds := []round{
		{ProbeAnswered, ProbeSilent, cluster.No, 0},
		{ProbeSilent, ProbeSilent, cluster.No, 0},
		{ProbeUnknown, ProbeSilent, cluster.No, 0},
		{ProbeSilent, ProbeSilent, cluster.Yes, 0},
		{ProbeSilent, ProbeSilent, cluster.Yes, 2}, // the leader is gone, but the agent has not noticed
		{ProbeSilent, ProbeSilent, cluster.Unknown, 0},
	}
	played, minorities := 0, 0
	sequence := make([]int, rounds)
	for {
		j, contacts, lastContact, silent := Judgement{}, map[string]Contact{}, -1, 0
		for i, kind := range sequence {
			r, now := kinds[kind], noon.Add(time.Duration(i)*time.Second)
			contacts["node2"], contacts["node3"] = contacts["node2"].Next(now, r.node2), contacts["node3"].Next(now, r.node3)
			c := Observation{Self: "node1", Voters: []string{"node1", "node2", "node3"}, RaftLeader: r.leader,
				LeaderHeard: now.Add(-time.Duration(r.heard) * time.Second), Contacts: contacts, Fresh: 2 * time.Second}
			j = c.Judge(now, lasts*time.Second, j)

			isCut := r.leader == cluster.No && r.node2 != ProbeAnswered && r.node2 != ProbeUnknown
			switch {
			case r.leader == cluster.Yes:
				lastContact = max(lastContact, i-r.heard)
			case !isCut || i == 0:
				lastContact = i
			}
			if i == 0 {
				lastContact = 0 // contact before the first round is possible
			}
			if silent++; r.node2 == ProbeAnswered {
				silent = 0
			}
			want := isCut && i-lastContact >= lasts && silent >= 2
			if got := j.Verdict == cluster.Minority; got != want {
				t.Fatalf("round %d of %v: %s (%s), want in the minority: %v", i, sequence, j.Verdict, j.Reason, want)
			}
			if want {
				minorities++
			}
		}
		played++
		if !countUp(sequence, len(kinds)) {
			break
		}
	}
	if played != 6*6*6*6*6*6 || minorities == 0 {
		t.Errorf("played %d sequences, %d times in the minority", played, minorities)
	}
}

// countUp increments digits as a number in base, and reports whether it did not overflow.
func countUp(digits []int, base int) bool {
	for i := range digits {
		if digits[i]++; digits[i] < base {
			return true
		}
		digits[i] = 0
	}
	return false
}
