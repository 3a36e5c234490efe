package cli

import (
	"testing"

	"github.com/understudy-ha/understudy/registry"
)

func TestOnlyAServerWithoutAMemberIsRemovedByAddress(t *testing.T) {
	servers := []registry.Server{
		{Node: "alpha", Address: "10.0.0.1", Member: true},
		{Node: "beta", Address: "10.0.0.2"},
		{Node: "10.0.0.3", Address: "10.0.0.3"},
	}
	for given, want := range map[string]string{
		"10.0.0.1": "", "10.0.0.2": "beta", "beta": "beta", "10.0.0.3": "10.0.0.3", "10.0.0.4": "",
	} {
		if got, err := strayName(servers, given); got != want || (err != nil) != (want == "") {
			t.Errorf("%s: got %q and %v, want %q", given, got, err, want)
		}
	}
}
