package registry_test

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// An event can quote three of the application's file names. Consul refuses a value of over 512 KiB,
// and a daemon writes no later event until it has written this one.
func testLongEvent(t *testing.T, f *fixture) {
	long := cluster.Event{Message: "reverted " + strings.Repeat("<", 3*32000)}
	if _, err := f.Events.Put(t.Context(), long); err != nil {
		t.Fatal(err)
	}
	all, err := f.Events.List(t.Context(), time.Time{})
	if err != nil || len(all) != 1 || !strings.HasPrefix(all[0].Message, "reverted <") {
		t.Errorf("got %d events, %v", len(all), err)
	}
}
