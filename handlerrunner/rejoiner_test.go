package handlerrunner

import (
	"errors"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

type countingJournal struct{ events int }

func (j *countingJournal) Write(string, cluster.Epoch, string, any) { j.events++ }

// The size of the database and the free space change while a disk stays too small for a clone.
func TestAnErrorWithOtherNumbersIsNoNewCloneEvent(t *testing.T) {
	journal := &countingJournal{}
	r := &rejoiner{Options: &Options{Journal: journal}, failedIn: 1}
	for _, c := range []struct {
		failure string
		events  int
	}{
		{"999 MB are needed and 20 MB are free", 1},
		{"1001 MB are needed and 19 MB are free", 1},
		{"permission denied", 2},
	} {
		r.failure = errors.New(c.failure)
		if r.reportClone(1, "c is cloned from a"); journal.events != c.events {
			t.Errorf("after %q: got %d events, want %d", c.failure, journal.events, c.events)
		}
	}
}
