package lab

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"time"
)

// lockFile waits for an exclusive lock on a file. The lock is released when its process exits.
func lockFile(ctx context.Context, file string) (free func(), err error) {
	f, err := os.OpenFile(file, os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	err = retry(ctx, "nobody else holds "+file, func() error {
		return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	})
	if err != nil {
		_ = f.Close()
		return nil, err
	}
	return func() { _ = f.Close() }, nil
}

// markInUse takes a shared lock on a folder, until free is called or this process exits.
func markInUse(dir string) (free func(), err error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_SH); err != nil {
		_ = f.Close()
		return nil, err
	}
	return func() { _ = f.Close() }, nil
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
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) != nil || time.Since(info.ModTime()) < unchanged {
		return nil
	}
	parents, err := systemdGroups()
	problems := []error{err}
	for _, parent := range parents {
		groups, err := filepath.Glob(filepath.Join(parent, filepath.Base(dir)+"-*"))
		problems = append(problems, err, dropGroups(ctx, groups))
	}
	return errors.Join(append(problems, os.RemoveAll(dir))...)
}
