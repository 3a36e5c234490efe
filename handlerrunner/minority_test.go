package handlerrunner

import (
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/node/statefile"
)

// A node follows its minority's primary only if it has not diverged from it. Otherwise it would
// take that minority for its own, and a rewind would drop its rows without an export.
func TestCanFollow(t *testing.T) {
	history := wal.History{{Timeline: 1, LSN: 0x10}, {Timeline: 2, LSN: 0x37}}
	for _, tc := range []struct {
		name   string
		change func(there, own *election.Answer)
		want   bool
	}{
		{"on the primary's timeline", func(_, _ *election.Answer) {}, true},
		{"beyond the fork point", func(_, own *election.Answer) { own.Position.LSN = 0x3b }, false},
		{"the primary does not serve", func(there, _ *election.Answer) { there.Serving = false }, false},
		{"the primary has not saved its minority", func(there, _ *election.Answer) { there.Partition = nil }, false},
		{"it is about to promote, where this one was", func(there, _ *election.Answer) {
			there.Position, there.History = wal.Position{Timeline: 35, LSN: 0x3a}, history
		}, true},
		{"it is about to promote, and this one is further", func(there, own *election.Answer) {
			there.Position, there.History = wal.Position{Timeline: 35, LSN: 0x3a}, history
			own.Position.LSN = 0x83
		}, false},
		{"on a timeline of the same number, which every election knows", func(there, _ *election.Answer) {
			there.Origins = []cluster.Origin{{Timeline: 35, Epoch: 3}, {Timeline: 116, Epoch: 4}}
		}, false},
		{"on a timeline of the same number, of another promotion", func(there, own *election.Answer) {
			there.Origins, own.Origins = []cluster.Origin{{Timeline: 35, Epoch: 3}}, []cluster.Origin{{Timeline: 35, Epoch: 4}}
		}, false},
		{"of the same promotion", func(there, own *election.Answer) {
			there.Origins, own.Origins = []cluster.Origin{{Timeline: 35, Epoch: 3}, {Timeline: 116, Epoch: 4}}, []cluster.Origin{{Timeline: 35, Epoch: 3}}
		}, true},
	} {
		there := election.Answer{Serving: true, Partition: &cluster.Partition{Active: "e"}, Position: wal.Position{Timeline: 116, LSN: 0x3b},
			History: append(history[:2:2], wal.Fork{Timeline: 35, LSN: 0x3a})}
		own := election.Answer{Position: wal.Position{Timeline: 35, LSN: 0x3a}, History: history}
		tc.change(&there, &own)
		if got := canFollow(there, own); got != tc.want {
			t.Errorf("%s: %v, want %v", tc.name, got, tc.want)
		}
	}
}

// Minorities in a row share a first term, until the node takes the WAL of another one.
func TestMinoritiesInARowShareTheirFirstTerm(t *testing.T) {
	file := filepath.Join(t.TempDir(), "handler.json")
	var s savedState
	serve := func(tl wal.Timeline) cluster.Term {
		s.beginMinorityTimeline("a", tl)
		s.Minority = &cluster.Partition{Active: "a"}
		if err := statefile.Write(file, s); err != nil {
			t.Fatal(err)
		}
		return ReadTerm(file, "a")
	}
	for i, followed := range []*cluster.Partition{nil, {Active: "b"}, nil} {
		s.Minority = followed
		tl := wal.Timeline(100*i + 20)
		first := serve(tl)
		if first.FirstID != "" {
			t.Errorf("%+v continues an earlier term, although the node has followed %+v", first, followed)
		}
		for _, next := range []cluster.Term{serve(tl + 20), serve(tl + 40)} {
			if next.ID == first.ID || next.FirstID != first.ID {
				t.Errorf("%+v does not continue %+v", next, first)
			}
		}
	}
}
