package cluster

import "testing"

func TestForgedRecordsAreInvalid(t *testing.T) {
	for name, c := range map[string]struct {
		key   string
		node  Node
		valid bool
	}{
		"a witness":             {"w", Node{Name: "w", Address: "10.0.0.3", Kind: Witness}, true},
		"a host name":           {"w", Node{Name: "w", Address: "localhost", Kind: Manager}, false},
		"another node's name":   {"w", Node{Name: "a", Address: "10.0.0.3", Kind: Manager}, false},
		"a line of pg_hba.conf": {"w\nhost", Node{Name: "w\nhost", Address: "10.0.0.3", Kind: Manager}, false},
		"no kind":               {"w", Node{Name: "w", Address: "10.0.0.3"}, false},
	} {
		if err := (View{Nodes: map[string]Node{c.key: c.node}}).CheckMembers(); (err == nil) != c.valid {
			t.Errorf("%s: got %v, want valid: %v", name, err, c.valid)
		}
	}
}

func TestWitnessIsNeverActive(t *testing.T) {
	v := View{Nodes: map[string]Node{"w": {Name: "w", Kind: Witness}}, Leader: Leader{Node: "w", Held: true, Ready: true}}
	if _, ok := v.Active(); ok {
		t.Error("a witness that has written the leader key counts as the active node")
	}
}
