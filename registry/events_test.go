package registry_test

import (
	"encoding/json"
	"strconv"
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

// The summary of an export lists each transaction that has created a table, also a temporary one.
func testEventWithLongData(t *testing.T, f *fixture) {
	for _, size := range []int{100 << 10, 380 << 10, 600 << 10} {
		data := json.RawMessage(strconv.Quote(strings.Repeat("x", size)))
		if _, err := f.Events.Put(t.Context(), cluster.Event{Message: strings.Repeat("<", 32000), Data: data}); err != nil {
			t.Fatal(err)
		}
	}
	all, err := f.Events.List(t.Context(), time.Time{})
	if err != nil || len(all) != 3 || all[0].Data == nil || all[2].Data != nil {
		t.Errorf("got %d events, %v; want three, and only the last one without data", len(all), err)
	}
}
