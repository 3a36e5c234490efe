package lab

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/gofrs/flock"
)

// lockFile waits for an exclusive lock on a file. The lock is released when its process exits.
func lockFile(ctx context.Context, file string) (free func(), err error) {
	lock := flock.New(file, flock.SetPermissions(0o644))
	if _, err := lock.TryLockContext(ctx, pollInterval); err != nil {
		return nil, fmt.Errorf("lock %s: %w", file, err)
	}
	return func() { _ = lock.Close() }, nil
}

// dirLock returns the lock of an existing folder.
func dirLock(dir string) *flock.Flock { return flock.New(dir, flock.SetFlag(os.O_RDONLY)) }

// markInUse takes a shared lock on a folder, until free is called or this process exits.
func markInUse(dir string) (free func(), err error) {
	lock := dirLock(dir)
	if err := lock.RLock(); err != nil {
		return nil, err
	}
	return func() { _ = lock.Close() }, nil
}

// sweep deletes the matching folders that are unused and have not changed for the given time. It
// also deletes the control groups of their machines. The caller holds the cache's lock.
func sweep(ctx context.Context, pattern string, unchanged time.Duration) error {
	dirs, err := filepath.Glob(pattern)
	problems := []error{err}
	for _, dir := range dirs {
		problems = append(problems, sweepOne(ctx, dir, unchanged))
	}
	return errors.Join(problems...)
}

func sweepOne(ctx context.Context, dir string, unchanged time.Duration) error {
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}
	lock := dirLock(dir)
	defer lock.Close()
	if unused, err := lock.TryLock(); !unused || time.Since(info.ModTime()) < unchanged {
		return err
	}
	parents, err := systemdGroups()
	problems := []error{err}
	for _, parent := range parents {
		groups, err := filepath.Glob(filepath.Join(parent, filepath.Base(dir)+"-*"))
		problems = append(problems, err, dropGroups(ctx, groups))
	}
	return errors.Join(append(problems, os.RemoveAll(dir))...)
}
