package wait_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

func TestWaits(t *testing.T) {
	const limit = 10500 * time.Millisecond
	failed := errors.New("failed")
	start := time.Time{}
	after := func(d time.Duration) bool { return time.Since(start) >= d }
	for _, c := range []struct {
		name string
		run  func(context.Context) error
		took time.Duration
		err  error
	}{
		{"Sleep", func(ctx context.Context) error {
			return wait.Sleep(ctx, time.Second)
		}, time.Second, nil},
		{"Sleep ends with the context", func(ctx context.Context) error {
			return wait.Sleep(ctx, time.Hour)
		}, limit, context.DeadlineExceeded},
		{"SleepOrWake is woken", func(ctx context.Context) error {
			wake := make(chan struct{})
			time.AfterFunc(time.Second, func() { close(wake) })
			return wait.SleepOrWake(ctx, time.Hour, wake)
		}, time.Second, nil},
		{"Until tries at once", func(ctx context.Context) error {
			return wait.Until(ctx, time.Second, func() (bool, error) { return true, nil })
		}, 0, nil},
		{"Until tries again", func(ctx context.Context) error {
			return wait.Until(ctx, 2*time.Second, func() (bool, error) { return after(3 * time.Second), nil })
		}, 4 * time.Second, nil},
		{"Until stops at an error", func(ctx context.Context) error {
			return wait.Until(ctx, time.Second, func() (bool, error) { return false, failed })
		}, 0, failed},
		{"Until ends with the context", func(ctx context.Context) error {
			return wait.Until(ctx, time.Second, func() (bool, error) { return false, nil })
		}, limit, context.DeadlineExceeded},
		{"Retry tries again", func(ctx context.Context) error {
			return wait.Retry(ctx, time.Second, func() error {
				if after(3 * time.Second) {
					return nil
				}
				return failed
			})
		}, 3 * time.Second, nil},
		{"Retry returns the last error", func(ctx context.Context) error {
			return wait.Retry(ctx, time.Second, func() error { return failed })
		}, limit, failed},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), limit)
				defer cancel()
				start = time.Now()
				if err := c.run(ctx); !errors.Is(err, c.err) || time.Since(start) != c.took {
					t.Errorf("got %v after %v, want %v after %v", err, time.Since(start), c.err, c.took)
				}
			})
		})
	}
}

func TestRetryIf(t *testing.T) {
	busy, broken := errors.New("busy"), errors.New("broken")
	temporary := func(err error) bool { return errors.Is(err, busy) }
	for name, c := range map[string]struct {
		says  func(try int) error
		tries int
		err   error
	}{
		"works":                 {func(int) error { return nil }, 1, nil},
		"passes":                {func(try int) error { return map[bool]error{true: busy}[try < 4] }, 4, nil},
		"stays":                 {func(int) error { return busy }, 7, busy},
		"fails for good":        {func(int) error { return broken }, 1, broken},
		"passes and then fails": {func(try int) error { return map[bool]error{true: busy, false: broken}[try < 3] }, 3, broken},
	} {
		synctest.Test(t, func(t *testing.T) {
			tries := 0
			err := wait.RetryIf(t.Context(), 200*time.Millisecond, time.Second+time.Millisecond, temporary, func() error {
				tries++
				return c.says(tries)
			})
			if tries != c.tries || !errors.Is(err, c.err) {
				t.Errorf("%s: %d tries, %v", name, tries, err)
			}
		})
	}
}
