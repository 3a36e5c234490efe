package handlerrunner

import (
	"cmp"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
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

// file-sync notes the first term with each file that arrives. A minority must keep that term for as
// long as its database has followed no other node, and only that long.
func TestAMinorityKeepsTheFirstTermOfItsDatabase(t *testing.T) {
	for name, c := range map[string]struct {
		before, between string
		keeps           bool
	}{
		"a second minority": {
			"partition c; verdict c minority; wait 15s; idle c; fill-disk c; heal; wait 5s", "partition c; free-disk c", true},
		"a failed promotion in between": {
			"partition c; verdict c minority; wait 15s; idle c; fill-disk c; heal; wait 5s",
			"fail-promotes c 1; isolate-at c lock; free-disk c; wait 5s", true},
		"a former active node": {
			"set-active a c; wait 5s; partition c; wait 30s", "", true},
		"a former active node that has followed": {
			"set-active a c; wait 5s; set-active c a; wait 5s", "", false},
		"a minority that has lost": {
			"partition c; verdict c minority; wait 15s; idle c; write a; wait 10s", "heal; wait 20s", false},
		"a minority that has won": {
			"partition c; verdict c minority; wait 15s; idle c", "heal; wait 20s", false},
	} {
		t.Run(name, func(t *testing.T) {
			oneAtATime(t)
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				go w.client()
				defer w.end()
				termAfter := func(commands string) cluster.Term {
					for command := range strings.SplitSeq(commands, ";") {
						if words := strings.Fields(command); len(words) > 0 {
							if err := w.do(words); err != nil {
								t.Fatalf("%s: %v", command, err)
							}
						}
					}
					return ReadTerm(filepath.Join(w.dir, "c.json"), "c")
				}
				first := termAfter("trio; idle a; " + c.before)
				next := termAfter(c.between + "; partition c; wait 10s; verdict c minority; wait 10s")
				if !next.Minority || next.ID == first.ID {
					t.Fatalf("c serves no new minority: %+v after %+v", next, first)
				}
				if keeps := cmp.Or(next.FirstID, next.ID) == cmp.Or(first.FirstID, first.ID); keeps != c.keeps {
					t.Errorf("%+v follows %+v; want the same first term: %v", next, first, c.keeps)
				}
			})
		})
	}
}
