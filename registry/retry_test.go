package registry_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/registry"
)

// The limit counts from the first failure, so a long step is repeated too. A refusal is final.
func TestRetryLimit(t *testing.T) {
	for failure, wantCalls := range map[error]int{registry.ErrUnavailable: 2, registry.ErrRefused: 1} {
		synctest.Test(t, func(t *testing.T) {
			calls := 0
			want(t, registry.Retry(t.Context(), func() error {
				calls++
				time.Sleep(time.Minute)
				return failure
			}), failure)
			if calls != wantCalls {
				t.Errorf("%v: %d calls, want %d", failure, calls, wantCalls)
			}
		})
	}
}
