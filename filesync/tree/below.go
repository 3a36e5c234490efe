package tree

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// OpenBelow opens dir, and creates what is missing of its path. It follows links only in the path
// of trusted, a directory above dir that no other user can replace.
func OpenBelow(trusted, dir string, perm fs.FileMode) (*Dir, error) {
	name, err := filepath.Rel(trusted, dir)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(trusted, perm); err != nil {
		return nil, fmt.Errorf("the directory %s is missing, and cannot be created: %w", trusted, err)
	}
	top, err := Open(trusted)
	if err != nil {
		return nil, err
	}
	defer top.Close()
	if err := top.MkdirAll(name, perm); err != nil && !IsMissing(err) {
		return nil, err
	}
	d, err := top.Sub(name)
	if errors.Is(err, unix.ENOTDIR) || errors.Is(err, unix.ELOOP) {
		return nil, fmt.Errorf("a part of %s is no directory, and symbolic links are not followed", dir)
	}
	return d, err
}

// MkdirAll creates a directory and those above it. It leaves alone a name that exists.
func (d *Dir) MkdirAll(name string, perm fs.FileMode) error {
	if _, err := d.Stat(name); name == "." || !IsMissing(err) {
		return err
	}
	if err := d.MkdirAll(path.Dir(name), perm); err != nil {
		return err
	}
	err := d.at("mkdir", name, func(dir int, base string) error { return unix.Mkdirat(dir, base, uint32(perm)) })
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// EditOrCreate is like Edit, but creates a missing file, with mode 0600.
func (d *Dir) EditOrCreate(name string) (*os.File, error) {
	return d.openFile(name, unix.O_RDWR|unix.O_CREAT)
}
