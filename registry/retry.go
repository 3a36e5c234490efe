package registry

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// electionTime is slightly longer than Consul needs to replace a dead leader.
	electionTime  = 8 * time.Second
	retryInterval = 200 * time.Millisecond
)

// RetryFor calls do again while it fails with ErrUnavailable, for at most limit after the first
// failure. do must be idempotent, because a failed write may have been applied.
func RetryFor(ctx context.Context, limit time.Duration, do func() error) error {
	err := do()
	end := time.Now().Add(limit)
	for errors.Is(err, ErrUnavailable) && time.Now().Before(end) && wait.Sleep(ctx, retryInterval) == nil {
		err = do()
	}
	return err
}

// Retry is RetryFor with enough time for Consul to elect a leader.
func Retry(ctx context.Context, do func() error) error { return RetryFor(ctx, electionTime, do) }

// RetryRead is Retry for a call that returns a value.
func RetryRead[T any](ctx context.Context, read func(context.Context) (T, error)) (v T, err error) {
	err = Retry(ctx, func() error {
		v, err = read(ctx)
		return err
	})
	return v, err
}
