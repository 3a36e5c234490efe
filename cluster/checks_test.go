package cluster

import "testing"

func TestRunsOn(t *testing.T) {
	for check, want := range map[Check][3]bool{ // on a manager, a runner and a witness
		SerfHealth:    {true, true, true},
		CheckServices: {true, true, false},
		CheckPort:     {true, false, false},
	} {
		if got := [3]bool{check.RunsOn(Manager), check.RunsOn(Runner), check.RunsOn(Witness)}; got != want {
			t.Errorf("%s: got %v, want %v", check, got, want)
		}
	}
}
