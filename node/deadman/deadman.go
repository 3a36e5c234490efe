// Package deadman implements a dead man's switch between two processes on one host. One process
// keeps extending a deadline. The other acts when the deadline passes.
package deadman

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/wait"
)

// Switch is the path of the file that both processes share. Put it on a tmpfs such as /run, because
// its content is meaningless after a reboot.
type Switch string

// Watch checks the switch at the deadline, and at least every pollInterval. It retries a failed
// action after retryInterval.
const (
	pollInterval  = 250 * time.Millisecond
	retryInterval = 50 * time.Millisecond
)

// size is the length of the file, which holds the deadline in nanoseconds since boot.
const size = 8

// Hold sets the deadline. It is cheap enough to call often.
func (s Switch) Hold(until time.Time) error {
	deadline, err := ToBootTime(until)
	if err != nil {
		return err
	}
	text := binary.BigEndian.AppendUint64(nil, uint64(deadline))
	temp := string(s) + ".new"
	if err := os.WriteFile(temp, text, 0o600); err != nil {
		return fmt.Errorf("hold the switch: %w", err)
	}
	if err := os.Rename(temp, string(s)); err != nil {
		return fmt.Errorf("hold the switch: %w", err)
	}
	return nil
}

// Release disarms the switch. It is idempotent.
func (s Switch) Release() error {
	if err := os.Remove(string(s)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("release the switch: %w", err)
	}
	return nil
}

// Watch calls act when the deadline has passed by more than grace. It retries until act succeeds,
// and then releases the switch. It returns when ctx ends.
func (s Switch) Watch(ctx context.Context, grace time.Duration, act func(context.Context) error) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; {
		pause = pollInterval
		until, held, err := s.Deadline()
		now, clockErr := sinceBoot()
		if err != nil || clockErr != nil || !held {
			continue
		}
		if left := until + grace - now; left > 0 {
			pause = min(left, pollInterval)
			continue
		}
		pause = retryInterval
		if act(ctx) == nil {
			_ = s.Release() // if this fails, act runs again
		}
	}
}

// Deadline returns the deadline as the time since boot, and whether the switch is armed.
func (s Switch) Deadline() (until time.Duration, held bool, err error) {
	text, err := os.ReadFile(string(s))
	if errors.Is(err, fs.ErrNotExist) {
		return 0, false, nil
	}
	if err == nil && len(text) != size {
		err = fmt.Errorf("%s has %d bytes, not %d", string(s), len(text), size)
	}
	if err != nil {
		return 0, false, err
	}
	return time.Duration(binary.BigEndian.Uint64(text)), true, nil
}

// ToBootTime converts a deadline to the time since boot, for another process. A delay during the
// call makes the deadline earlier, never later.
func ToBootTime(t time.Time) (time.Duration, error) {
	now, err := sinceBoot()
	return now + time.Until(t), err
}

// FromBootTime is the inverse of ToBootTime.
func FromBootTime(d time.Duration) (time.Time, error) {
	before := time.Now()
	now, err := sinceBoot()
	return before.Add(d - now), err
}

// sinceBoot reads CLOCK_BOOTTIME. That clock is the same for both processes, cannot be set, and
// keeps running while the host is suspended.
func sinceBoot() (time.Duration, error) {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &t); err != nil {
		return 0, fmt.Errorf("read the clock: %w", err)
	}
	return time.Duration(t.Nano()), nil
}
