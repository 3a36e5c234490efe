// Package tree reads and writes below a directory without ever following a symbolic link.
//
// file-sync may write files of any user, and the application's user controls the folders. So every
// name is resolved one directory at a time with O_NOFOLLOW. os.Root is not enough here: it follows
// links that stay inside the root, and one file would then have two names.
package tree

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

// Dir is an open directory. Its methods take clean relative names and are safe for concurrent use.
type Dir struct {
	fd   int
	path string

	parent   string // within Beside: the directory that is open as parentFD
	parentFD int
}

const (
	noFollow = unix.O_NOFOLLOW | unix.O_CLOEXEC | unix.O_NONBLOCK // a pipe must not block the open
	dirFlags = unix.O_RDONLY | unix.O_DIRECTORY | unix.O_CLOEXEC
)

// Open opens a directory. Its own path may contain links, so no other user must control it.
func Open(dir string) (*Dir, error) {
	fd, err := unix.Open(dir, dirFlags, 0)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: dir, Err: err}
	}
	return &Dir{fd: fd, path: dir}, nil
}

// OpenExactly opens a directory whose clean, absolute path contains no link.
func OpenExactly(dir string) (*Dir, error) {
	d, err := Open(dir)
	if err != nil {
		return nil, err
	}
	if real, err := os.Readlink(d.ProcPath()); err != nil || real != dir {
		d.Close()
		return nil, cmp.Or(err, fmt.Errorf("%s leads to %s, and symbolic links are not followed", dir, real))
	}
	return d, nil
}

// Close releases the directory.
func (d *Dir) Close() { _ = unix.Close(d.fd) }

// ProcPath names the open directory for system calls that take only paths.
func (d *Dir) ProcPath() string { return procPath(d.fd) }

// procPath names an open file, even if its name has since been replaced by a link.
func procPath(fd int) string { return fmt.Sprintf("/proc/self/fd/%d", fd) }

// IsMissing reports whether err means that a name, or a directory above it, does not exist.
func IsMissing(err error) bool {
	return errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENOTDIR) || errors.Is(err, unix.ELOOP)
}

// at calls do with the directory that holds name, and the last element of name.
func (d *Dir) at(op, name string, do func(dir int, base string) error) error {
	err := fs.ErrInvalid
	switch {
	case !filepath.IsLocal(name) || path.Clean(name) != name:
	case path.Dir(name) == d.parent:
		err = do(d.parentFD, path.Base(name))
	default:
		err = descend(d.fd, name, do)
	}
	if err != nil {
		return &fs.PathError{Op: op, Path: path.Join(d.path, name), Err: err}
	}
	return nil
}

// Beside calls do with a Dir that acts like d, but looks up the directory of name only once. If
// that directory is renamed meanwhile, the Dir follows it, as an open file does. do must not keep
// or close the Dir.
func (d *Dir) Beside(name string, do func(*Dir) error) (err error) {
	if d.at("open", name, func(dir int, _ string) error {
		err = do(&Dir{fd: d.fd, path: d.path, parent: path.Dir(name), parentFD: dir})
		return nil
	}) != nil {
		return do(d) // each operation reports what is wrong with the directory
	}
	return err
}

func descend(dir int, name string, do func(int, string) error) error {
	first, rest, nested := strings.Cut(name, "/")
	if !nested {
		return do(dir, name)
	}
	sub, err := unix.Openat(dir, first, dirFlags|noFollow|unix.O_PATH, 0) // O_PATH spares inotify's work
	if err != nil {
		return err
	}
	defer unix.Close(sub)
	return descend(sub, rest, do)
}

func (d *Dir) open(name string, flags int) (fd int, err error) {
	if flags |= noFollow; flags&unix.O_EXCL != 0 {
		flags &^= unix.O_NONBLOCK // a new file is no pipe, and package os would try to poll it
	}
	err = d.at("open", name, func(dir int, base string) (err error) {
		fd, err = unix.Openat(dir, base, flags, 0o600)
		return err
	})
	return fd, err
}

func (d *Dir) openFile(name string, flags int) (*os.File, error) {
	fd, err := d.open(name, flags)
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(fd), path.Join(d.path, name)), nil
}

// Sub opens a directory below d.
func (d *Dir) Sub(name string) (*Dir, error) {
	fd, err := d.open(name, dirFlags)
	if err != nil {
		return nil, err
	}
	return &Dir{fd: fd, path: path.Join(d.path, name)}, nil
}

// Read opens a file for reading. A special file counts as missing.
func (d *Dir) Read(name string) (*os.File, error) { return d.openPlain(name, unix.O_RDONLY) }

// Edit is like Read, but also opens the file for writing.
func (d *Dir) Edit(name string) (*os.File, error) { return d.openPlain(name, unix.O_RDWR) }

// openPlain refuses special files. Despite O_NONBLOCK, package os would let a read from a pipe wait
// for as long as somebody has it open for writing.
func (d *Dir) openPlain(name string, flags int) (*os.File, error) {
	f, err := d.openFile(name, flags)
	if err != nil {
		return nil, err
	}
	info, err := StatFile(f)
	if err == nil && info.IsSpecial() {
		err = &fs.PathError{Op: "open", Path: f.Name(), Err: unix.ENOENT}
	}
	if err != nil {
		_ = f.Close()
		return nil, err
	}
	return f, nil
}

// List returns the names in a directory, in any order.
func (d *Dir) List(name string) ([]string, error) {
	f, err := d.openFile(name, dirFlags)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return f.Readdirnames(0)
}

// Remove removes a file, a symbolic link or an empty directory.
func (d *Dir) Remove(name string) error {
	return d.at("remove", name, func(dir int, base string) error {
		if err := unix.Unlinkat(dir, base, 0); !errors.Is(err, unix.EISDIR) {
			return err
		}
		return unix.Unlinkat(dir, base, unix.AT_REMOVEDIR)
	})
}

// Rename gives from the name to, in the same directory. Without replace it fails if to exists.
func (d *Dir) Rename(from, to string, replace bool) error {
	return d.at("rename to", to, func(dir int, base string) error {
		if !replace {
			err := unix.Renameat2(dir, path.Base(from), dir, base, unix.RENAME_NOREPLACE)
			if !errors.Is(err, unix.EINVAL) { // some file systems do not know the flag
				return err
			}
		}
		return unix.Renameat(dir, path.Base(from), dir, base)
	})
}

// Exchange swaps two names of one directory atomically. Some file systems cannot do that.
func (d *Dir) Exchange(a, b string) error {
	return d.at("exchange", b, func(dir int, base string) error {
		return unix.Renameat2(dir, path.Base(a), dir, base, unix.RENAME_EXCHANGE)
	})
}

// syncAllFrom is the number of files from which one flush of the file system is cheaper.
const syncAllFrom = 256

// Sync makes files and directories durable. It skips names that are gone. It also skips symbolic
// links and special files, which are durable with their directory.
func (d *Dir) Sync(names map[string]bool) error {
	if len(names) >= syncAllFrom {
		return d.syncAll()
	}
	var needsSyncAll atomic.Bool
	var group errgroup.Group
	group.SetLimit(16) // the file system commits concurrent flushes together
	for name := range names {
		group.Go(func() error {
			if info, err := d.Stat(name); err == nil && info.IsSpecial() {
				return nil // even opening a pipe or a device has effects
			}
			f, err := d.Read(name)
			switch {
			case IsMissing(err), errors.Is(err, unix.ENXIO): // or a socket has just taken the name
				return nil
			case errors.Is(err, unix.EAGAIN): // somebody has a lease on it
				needsSyncAll.Store(true)
				return nil
			case err != nil:
				return err
			}
			return errors.Join(f.Sync(), f.Close())
		})
	}
	if err := group.Wait(); err != nil || !needsSyncAll.Load() {
		return err
	}
	return d.syncAll()
}

func (d *Dir) syncAll() error {
	return d.at("sync", ".", func(dir int, _ string) error { return unix.Syncfs(dir) })
}

// A hundredth of a disk's space and of its inodes stays free for PostgreSQL and Consul, up to these
// limits.
const (
	maxReserve      = 256 << 20
	maxInodeReserve = 10_000
)

// CheckWritable returns an error if the file system is read-only.
func (d *Dir) CheckWritable() error { return d.checkDisk(func(*unix.Statfs_t) error { return nil }) }

// CheckRoom returns an error unless the file system is writable and has room for a new name with
// so many bytes.
func (d *Dir) CheckRoom(bytes int64) error { return d.CheckRoomFor(0, bytes) }

// CheckRoomFor is CheckRoom for many new names, which take so many inodes.
func (d *Dir) CheckRoomFor(inodes, bytes int64) error {
	return d.checkDisk(func(s *unix.Statfs_t) error {
		switch {
		case takesReserve(s, bytes):
			return unix.ENOSPC
		case s.Files > 0 && s.Ffree < uint64(inodes)+min(s.Files/100, maxInodeReserve): // btrfs has no limit
			return fmt.Errorf("too few inodes are free: %w", unix.ENOSPC)
		}
		return nil
	})
}

func takesReserve(s *unix.Statfs_t, bytes int64) bool {
	free, total := int64(s.Bavail)*s.Bsize, int64(s.Blocks)*s.Bsize
	return bytes > 0 && total > 0 && free-bytes < min(total/100, maxReserve)
}

// ReserveWriter writes to a file, but fails before it takes from the reserve of the disk. CheckRoom
// alone is not enough, because other files grow while a large one is written.
type ReserveWriter struct{ File *os.File }

// WriteAt implements io.WriterAt.
func (w ReserveWriter) WriteAt(data []byte, offset int64) (int, error) {
	var s unix.Statfs_t
	if unix.Fstatfs(int(w.File.Fd()), &s) == nil && takesReserve(&s, int64(len(data))) {
		return 0, &os.PathError{Op: "write", Path: w.File.Name(), Err: unix.ENOSPC}
	}
	return w.File.WriteAt(data, offset)
}

func (d *Dir) checkDisk(check func(*unix.Statfs_t) error) error {
	return d.at("write to", ".", func(dir int, _ string) error {
		var s unix.Statfs_t
		if err := unix.Fstatfs(dir, &s); err != nil {
			return err
		}
		if s.Flags&unix.ST_RDONLY != 0 {
			return unix.EROFS
		}
		return check(&s)
	})
}
