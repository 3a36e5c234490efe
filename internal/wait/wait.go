// Package wait is the one place for waiting and retrying. Every wait ends with its context.
package wait

import (
	"context"
	"time"
)

// Sleep waits for d. It returns ctx.Err(), which is nil unless the context has ended.
func Sleep(ctx context.Context, d time.Duration) error {
	return SleepOrWake(ctx, d, nil)
}

// SleepOrWake is like Sleep, but also returns when it receives from wake. wake may be nil.
func SleepOrWake(ctx context.Context, d time.Duration, wake <-chan struct{}) error {
	select {
	case <-ctx.Done():
	case <-wake:
	case <-time.After(d):
	}
	return ctx.Err()
}

// Wake ends a SleepOrWake, or the next one if wake has room. It never blocks.
func Wake(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// Until calls try until it reports done or returns an error, and sleeps for every between two
// calls. The first call is made at once, even if the context has ended. Until returns the error of
// try, or else that of the context.
func Until(ctx context.Context, every time.Duration, try func() (done bool, err error)) error {
	for {
		if done, err := try(); done || err != nil {
			return err
		}
		if err := Sleep(ctx, every); err != nil {
			return err
		}
	}
}

// Retry calls try until it succeeds, and sleeps for every between two calls. If the context ends
// first, Retry returns the last error of try, which says more than that of the context.
func Retry(ctx context.Context, every time.Duration, try func() error) error {
	for {
		if err := try(); err == nil || Sleep(ctx, every) != nil {
			return err
		}
	}
}

// RetryIf is like Retry, but retries only the errors that temporary accepts, and only until limit
// has passed. The limit does not interrupt a call.
func RetryIf(ctx context.Context, every, limit time.Duration, temporary func(error) bool, try func() error) error {
	for end := time.Now().Add(limit); ; {
		err := try()
		if err == nil || !temporary(err) || !time.Now().Before(end) || Sleep(ctx, every) != nil {
			return err
		}
	}
}
