package registry

import (
	"context"
	"errors"
	"time"
)

const (
	// electionTime is what Consul's servers need to replace a dead leader, and a little more.
	electionTime  = 8 * time.Second
	retryInterval = 200 * time.Millisecond
)

// RetryFor is how a command waits until Consul is stable again. It repeats do while that fails with
// ErrUnavailable, and gives up limit after the first failure. A write that failed may have been
// applied, so do must be safe to repeat.
func RetryFor(ctx context.Context, limit time.Duration, do func() error) error {
	err := do()
	end := time.Now().Add(limit)
	for errors.Is(err, ErrUnavailable) && time.Now().Before(end) {
		if sleep(ctx, retryInterval); ctx.Err() != nil {
			break
		}
		err = do()
	}
	return err
}

// Retry is RetryFor with the time that one election of Consul's leader takes.
func Retry(ctx context.Context, do func() error) error { return RetryFor(ctx, electionTime, do) }

// RetryRead is Retry for a call that returns a value.
func RetryRead[T any](ctx context.Context, read func(context.Context) (T, error)) (v T, err error) {
	err = Retry(ctx, func() error {
		v, err = read(ctx)
		return err
	})
	return v, err
}
