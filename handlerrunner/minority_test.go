package handlerrunner

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// A node follows its minority's primary only if it has not diverged from it. Otherwise it would
// take that minority for its own, and a rewind would drop its rows without an export.
func TestCanFollow(t *testing.T) {
	history := cluster.History{{Timeline: 1, LSN: 0x10}, {Timeline: 2, LSN: 0x37}}
	for _, tc := range []struct {
		name   string
		change func(there, own *cluster.Answer)
		want   bool
	}{
		{"on the primary's timeline", func(_, _ *cluster.Answer) {}, true},
		{"beyond the fork point", func(_, own *cluster.Answer) { own.Position.LSN = 0x3b }, false},
		{"it serves nobody", func(there, _ *cluster.Answer) { there.Serving = false }, false},
		{"the primary has not saved its minority", func(there, _ *cluster.Answer) { there.Partition = nil }, false},
		{"it is about to promote, where this one was", func(there, _ *cluster.Answer) {
			there.Position, there.History = cluster.Position{Timeline: 35, LSN: 0x3a}, history
		}, true},
		{"it is about to promote, and this one is further", func(there, own *cluster.Answer) {
			there.Position, there.History = cluster.Position{Timeline: 35, LSN: 0x3a}, history
			own.Position.LSN = 0x83
		}, false},
		{"on a timeline of the same number, which every election knows", func(there, _ *cluster.Answer) {
			there.Origins = []cluster.Origin{{Timeline: 35, Epoch: 3}, {Timeline: 116, Epoch: 4}}
		}, false},
		{"on a timeline of the same number, of another promotion", func(there, own *cluster.Answer) {
			there.Origins, own.Origins = []cluster.Origin{{Timeline: 35, Epoch: 3}}, []cluster.Origin{{Timeline: 35, Epoch: 4}}
		}, false},
		{"of the same promotion", func(there, own *cluster.Answer) {
			there.Origins, own.Origins = []cluster.Origin{{Timeline: 35, Epoch: 3}, {Timeline: 116, Epoch: 4}}, []cluster.Origin{{Timeline: 35, Epoch: 3}}
		}, true},
	} {
		there := cluster.Answer{Serving: true, Partition: &cluster.Partition{Leader: "e"}, Position: cluster.Position{Timeline: 116, LSN: 0x3b},
			History: append(history[:2:2], cluster.Fork{Timeline: 35, LSN: 0x3a})}
		own := cluster.Answer{Position: cluster.Position{Timeline: 35, LSN: 0x3a}, History: history}
		tc.change(&there, &own)
		if got := canFollow(there, own); got != tc.want {
			t.Errorf("%s: %v, want %v", tc.name, got, tc.want)
		}
	}
}
