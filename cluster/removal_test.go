package cluster

import (
	"strings"
	"testing"
)

func TestCheckRemoval(t *testing.T) {
	alone := SyncSet{Epoch: 1, Active: "a"}
	both := SyncSet{Epoch: 1, Active: "a", Members: []string{"b", "c"}, K: 1}
	ofRemoved := SyncSet{Epoch: 1, Active: "gone", Members: []string{"b", "c"}, K: 1}
	for name, c := range map[string]struct {
		remove, elected string
		active          bool
		sync            SyncSet
		allowed         bool
	}{
		"a standby":                          {"b", "a", true, both, true},
		"a standby, while a may be dead":     {"b", "a", false, both, false},
		"the active node":                    {"a", "a", true, both, false},
		"the only copy, while it reboots":    {"a", "a", false, alone, false},
		"the only copy, during a hand-over":  {"a", "b", false, alone, false},
		"a dead node, during the failover":   {"a", "b", false, both, true},
		"a dead node, after the failover":    {"a", "b", true, SyncSet{Epoch: 2, Active: "b"}, true},
		"a member that the election needs":   {"b", "gone", false, ofRemoved, false},
		"a node that no election would need": {"a", "gone", false, SyncSet{Epoch: 1, Active: "gone"}, true},
	} {
		v := View{Nodes: map[string]Node{}, Sync: c.sync, Elected: Assignment{Node: c.elected}}
		for _, n := range []string{"a", "b", "c"} {
			v.Nodes[n] = Node{Name: n, Kind: Manager}
		}
		v.Leader = Leader{Node: c.sync.Active, Held: c.active, Ready: true}
		if err := v.CheckRemoval(c.remove); (err == nil) != c.allowed {
			t.Errorf("%s: got %v, want allowed: %t", name, err, c.allowed)
		}
	}
}

// In sync_mode strict, the winner opens only when its lost standby is removed.
func TestCheckRemovalWhileWinnerAwaitsStandbys(t *testing.T) {
	v := View{
		Nodes:   map[string]Node{"a": {Kind: Manager}, "b": {Kind: Manager}},
		Sync:    SyncSet{Epoch: 1, Active: "a", Members: []string{"b"}, K: 1},
		Elected: Assignment{Node: "a", Epoch: 2},
	}
	for leader, allowed := range map[*Leader]bool{
		{Node: "a", Epoch: 2, Held: true, Timeline: 3}: true,
		{Node: "a", Epoch: 2, Held: true}:              false, // its replay may still fail
		{Node: "a", Epoch: 2, Timeline: 3}:             false,
	} {
		v.Leader = *leader
		if err := v.CheckRemoval("b"); (err == nil) != allowed {
			t.Errorf("%+v: got %v, want allowed: %t", leader, err, allowed)
		}
	}
}

func TestCheckQuorumWithout(t *testing.T) {
	v := View{Nodes: map[string]Node{"a": {Kind: Manager}, "b": {Kind: Manager}, "w": {Kind: Witness}, "r": {Kind: Runner}}}
	for _, c := range []struct {
		remove, alive, strays string
		allowed               bool
	}{
		{"b", "a b w", "", true}, {"b", "a w", "", true}, {"r", "a w", "", true}, {"w", "a w r", "", false}, {"b", "a b r", "", false},
		{"b", "a b w", "x", true}, {"b", "a b w", "x y", false},
	} {
		if err := v.CheckQuorumWithout(c.remove, strings.Fields(c.alive), strings.Fields(c.strays)); (err == nil) != c.allowed {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}
