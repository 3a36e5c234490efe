// Package deadman implements a dead man's switch between two processes on one host. One process
// keeps extending a deadline. The other acts when the deadline passes.
package deadman

import (
	"bytes"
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
// its content is meaningless after a reboot. The switch is armed while the path exists.
type Switch string

// Watch checks the switch at the deadline, and at least every pollInterval. It retries a failed
// action after retryInterval.
const (
	pollInterval  = 250 * time.Millisecond
	retryInterval = 50 * time.Millisecond
)

// size is the length of the file, which holds the deadline in nanoseconds since boot.
const size = 8

// Spare is the path of the file while the switch is not armed.
func (s Switch) Spare() string { return string(s) + ".spare" }

// Reserve creates the file, without arming the switch. Arm then works on a full tmpfs.
func (s Switch) Reserve() error {
	for _, path := range []string{string(s), s.Spare()} {
		if file, err := os.Stat(path); err == nil && file.Size() == size {
			return nil
		}
	}
	if err := overwrite(s.Spare(), os.O_CREATE, 0); err != nil {
		return fmt.Errorf("reserve the switch: %w", err)
	}
	return nil
}

// Arm sets or moves the deadline. It is cheap enough to call often.
func (s Switch) Arm(until time.Time) error {
	deadline, err := ToBootTime(until)
	if err != nil {
		return err
	}
	if err = overwrite(string(s), 0, deadline); errors.Is(err, fs.ErrNotExist) {
		if err = overwrite(s.Spare(), os.O_CREATE, deadline); err == nil {
			err = os.Rename(s.Spare(), string(s))
		}
	}
	if err != nil {
		return fmt.Errorf("arm the switch: %w", err)
	}
	return nil
}

// overwrite does not truncate the file, which would free its block.
func overwrite(path string, flag int, deadline time.Duration) error {
	f, err := os.OpenFile(path, os.O_WRONLY|flag, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(binary.BigEndian.AppendUint64(nil, uint64(deadline)))
	return errors.Join(err, f.Close())
}

// Disarm removes the deadline, and keeps the file for the next Arm. It is idempotent.
func (s Switch) Disarm() error {
	if err := os.Rename(string(s), s.Spare()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("release the switch: %w", err)
	}
	return nil
}

// Watch calls act when the deadline has passed by more than grace. It retries until act succeeds,
// and then disarms the switch. It returns when ctx ends.
func (s Switch) Watch(ctx context.Context, grace time.Duration, act func(context.Context) error) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; {
		pause = pollInterval
		now, clockErr := sinceBoot() // first, or a stall here would make a renewed deadline look over
		until, armed, err := s.Deadline()
		if err != nil || clockErr != nil || !armed {
			continue
		}
		if left := until + grace - now; left > 0 {
			pause = min(left, pollInterval)
			continue
		}
		pause = retryInterval
		if act(ctx) == nil {
			_ = s.Disarm() // if this fails, act runs again
		}
	}
}

// Deadline returns the deadline as the time since boot, and whether the switch is armed.
func (s Switch) Deadline() (until time.Duration, armed bool, err error) {
	// A read during a write may mix two deadlines, so two reads must agree.
	text, err := os.ReadFile(string(s))
	for before := []byte(nil); err == nil && !bytes.Equal(text, before); {
		before = text
		text, err = os.ReadFile(string(s))
	}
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
