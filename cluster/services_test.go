package cluster

import (
	"slices"
	"testing"
)

func TestDifferentPrograms(t *testing.T) {
	got := DifferentPrograms(map[string]map[string]string{
		"a": {"worker": "11", "cron": "33"}, "b": {"worker": "22", "cron": "33"}, "c": {"worker": "22"}, "offline": nil,
	})
	if want := []string{"the program of worker differs between nodes (a: 11; b, c: 22)"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
