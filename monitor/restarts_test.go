package monitor

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/services"
)

func TestADaemonThatKeepsCrashingIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var v vitals
		began := time.Now()
		go v.watchRestarts(t.Context(), 30*time.Second, []string{"often", "rarely", "burst"}, func(_ context.Context, unit string) (services.State, error) {
			seconds := int(time.Since(began).Seconds())
			return services.State{Restarts: map[string]int{
				"often":  min(seconds, 600) / 60, // repaired after ten minutes
				"rarely": 100 + seconds/300,
				"burst":  min(seconds, 45),
			}[unit]}, nil
		})
		for _, c := range []struct {
			minute time.Duration
			want   []string
		}{{2, nil}, {5, []string{"often"}}, {10, []string{"often"}}, {15, nil}} {
			time.Sleep(time.Until(began.Add(c.minute*time.Minute + time.Second)))
			if got := *v.crashing.Load(); !slices.Equal(got, c.want) {
				t.Errorf("after %d minutes: got %q, want %q", c.minute, got, c.want)
			}
		}
	})
}
