package services

import (
	"context"
	"errors"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// leavingUnit has stopped at since, and has left processes. After a second, its state is then.
type leavingUnit struct {
	since   time.Time
	then    *State
	killErr error
	killed  bool
}

func (*leavingUnit) Stop(context.Context, string) error { return nil }

func (u *leavingUnit) Kill(context.Context, string, syscall.Signal) error {
	u.killed = true
	return u.killErr
}

func (u *leavingUnit) State(context.Context, string) (State, error) {
	if u.then != nil && time.Since(u.since) >= time.Second {
		return *u.then, nil
	}
	return State{Active: cluster.No, Sub: SubDead, Since: u.since, Leftovers: true}, nil
}

func TestStopAndKill(t *testing.T) {
	for name, c := range map[string]struct {
		unit   leavingUnit
		age    time.Duration // of the stop
		takes  time.Duration
		killed bool
		err    error
	}{
		"they stay":               {takes: leftoversGrace, killed: true},
		"an earlier call waited":  {age: leftoversGrace - time.Second, takes: time.Second, killed: true},
		"the clock was set back":  {age: -time.Hour, killed: true},
		"they exit":               {unit: leavingUnit{then: &State{Active: cluster.No, Sub: SubDead}}, takes: time.Second},
		"they exit at the kill":   {unit: leavingUnit{killErr: ErrUnknownUnit}, takes: leftoversGrace, killed: true},
		"the kill fails":          {unit: leavingUnit{killErr: ErrUnreachable}, takes: leftoversGrace, killed: true, err: ErrUnreachable},
		"somebody starts it anew": {unit: leavingUnit{then: &State{Active: cluster.Yes, Sub: SubRunning}}, takes: time.Second, err: ErrFailed},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			c.unit.since = began.Add(-c.age)
			err := StopAndKill(t.Context(), &c.unit, "worker")
			if took := time.Since(began); took != c.takes || c.unit.killed != c.killed || !errors.Is(err, c.err) {
				t.Errorf("%s: took %s, killed is %v, error %v", name, took, c.unit.killed, err)
			}
		})
	}
}
