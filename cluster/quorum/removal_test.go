package quorum

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestRemovalStopsCommits(t *testing.T) {
	for _, c := range []struct {
		mode, managers, working, remove string
		stops                           bool
	}{
		{"strict", "a b c", "a b c", "b", false},
		{"strict", "a b c", "a b", "b", true},
		{"strict", "a b c", "a b", "a", true},
		{"strict", "a b c", "a b", "c", false},
		{"strict", "a b c", "a", "c", false}, // commits wait already
		{"strict", "a b c", "a", "runner", false},
		{"strict", "a b", "a b", "b", false},
		{"strict", "a b c d", "a b c", "b", false},
		{"strict", "a b c d e", "a b c", "b", true},
		{"available", "a b c", "a b", "b", false},
		{"async", "a b c", "a b", "b", false},
	} {
		v := cluster.View{Info: &cluster.Info{Options: cluster.Options{"sync_mode": c.mode}}}
		v.Nodes = map[string]cluster.Node{}
		for name := range strings.FieldsSeq(c.managers) {
			v.Nodes[name] = cluster.Node{Name: name, Kind: cluster.Manager}
		}
		if got := RemovalStopsCommits(v, c.remove, strings.Fields(c.working)); got != c.stops {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}
