package monitor

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/services"
)

func TestADisabledDaemonIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var v vitals
		enabledAt := time.Now().Add(10*time.Second + time.Millisecond)
		go v.watchBoot(t.Context(), time.Second, []string{"a", "b", "silent"}, func(_ context.Context, unit string) (services.Definition, error) {
			if unit == "silent" {
				return services.Definition{}, services.ErrUnreachable
			}
			return services.Definition{Enabled: unit == "a" || time.Now().After(enabledAt)}, nil
		})
		time.Sleep(10500 * time.Millisecond)
		if got := *v.disabled.Load(); !slices.Equal(got, []string{"b"}) {
			t.Errorf("got %q, want b", got)
		}
		time.Sleep(time.Second)
		if got := *v.disabled.Load(); len(got) > 0 {
			t.Errorf("got %q after b was enabled", got)
		}
	})
}
