package services

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestQuote(t *testing.T) {
	for word, want := range map[string]string{
		"-/srv/files": "-/srv/files", "": `""`, "my data": `"my data"`, "5%$": "5%%$$",
		"a\nUser=root": `"a\nUser=root"`, `"\`: `"\"\\"`, ";": `";"`,
	} {
		if got := Quote(word); got != want {
			t.Errorf("%q is quoted as %s, want %s", word, got, want)
		}
	}
}

func TestOwns(t *testing.T) {
	for state, want := range map[State]cluster.Tri{
		{Sub: SubRunning, MainPID: 7}: cluster.Yes,
		{Sub: SubStop, MainPID: 7}:    cluster.Yes,
		{Sub: SubDead}:                cluster.No,
		{Sub: SubFailed}:              cluster.No,
		{Sub: SubAutoRestart}:         cluster.No,
		{Sub: SubRunning, MainPID: 6}: cluster.Unknown, // a wrapper
		{Sub: "start"}:                cluster.Unknown, // Type=forking
		{Sub: "final-sigkill"}:        cluster.Unknown,
		{}:                            cluster.Unknown,
	} {
		if got := state.Owns(7); got != want {
			t.Errorf("%+v: got %v, want %v", state, got, want)
		}
	}
}

func TestBusy(t *testing.T) {
	for state, want := range map[State]bool{
		{Sub: SubRunning}:            false,
		{Sub: SubDead}:               false,
		{Sub: SubFailed}:             false,
		{Sub: SubAutoRestart}:        false,
		{Sub: SubDead, Queued: true}: true,
		{Sub: "stop"}:                true,
		{Sub: SubStop}:               true,
		{Sub: "stop-post"}:           true,
		{Sub: "final-sigterm"}:       true,
	} {
		if got := state.Busy(); got != want {
			t.Errorf("%+v: got %t, want %t", state, got, want)
		}
	}
}
