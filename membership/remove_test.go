package membership

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestRemovalHandsOverAgain(t *testing.T) {
	for _, c := range []struct {
		elected []string // after each hand-over
		fails   bool
	}{
		{elected: []string{"beta"}},
		{elected: []string{"alpha", "beta"}},
		{elected: []string{"alpha", "alpha", "alpha"}, fails: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			done, last := 0, time.Time{}
			handOver := func(context.Context) error {
				if time.Since(last) < 3*time.Second {
					return errors.New("beta does not stream from alpha")
				}
				done, last = done+1, time.Now()
				return nil
			}
			active := func(context.Context) (string, error) { return c.elected[done-1], nil }
			err := replaceActive(t.Context(), "alpha", handOver, active)
			if (err != nil) != c.fails || done != len(c.elected) {
				t.Errorf("elected %v: %d hand-overs, error %v", c.elected, done, err)
			}
		})
	}
}
