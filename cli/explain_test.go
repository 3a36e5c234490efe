package cli

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
)

// recorded returns the changes in a recorded history.
func recorded(t *testing.T) []history.Change {
	t.Helper()
	text, err := os.ReadFile("../cluster/history/testdata/events.json")
	if err != nil {
		t.Fatal(err)
	}
	var events []cluster.Event
	if err := json.Unmarshal(text, &events); err != nil {
		t.Fatal(err)
	}
	changes, err := history.Changes(events)
	if err != nil {
		t.Fatal(err)
	}
	return changes
}

func TestPick(t *testing.T) {
	changes := recorded(t)
	changes[3].Attempts = []history.Attempt{{Epoch: 40, Winner: "node3"}}
	for epoch, want := range map[cluster.Epoch]cluster.Epoch{0: 6, 1: 1, 4: 4, 40: 4} {
		if c, err := pickChange(changes, epoch); err != nil || c.Epoch != want {
			t.Errorf("epoch %d: got %d, %v; want %d", epoch, c.Epoch, err, want)
		}
	}
	if _, err := pickChange(changes, 7); err == nil || !strings.Contains(err.Error(), "cover epochs 1 to 6") {
		t.Errorf("got %v, want an error that names the retained epochs", err)
	}
	if _, err := pickChange(nil, 0); err == nil {
		t.Error("pickChange returned no error without any change")
	}
}
