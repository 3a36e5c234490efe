package pgrepl

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/command"
)

// systemUser is the user that PostgreSQL runs as. It runs programs, and owns the files it writes.
//
// That user can replace its folders with links. So root and backup-runner use them only with that
// user's rights.
type systemUser struct {
	command.Runner
}

// replaceFile replaces a file atomically. It returns before the file is durable, so that the caller
// can use the file meanwhile. The caller must call sync, which waits for the disk.
func (u *systemUser) replaceFile(file, text string, mode os.FileMode) (sync func() error, err error) {
	var f *os.File
	if err := u.Write(func() (err error) { f, err = renameOver(file, text, mode); return err }); err != nil {
		return nil, fmt.Errorf("write %s: %w", file, err)
	}
	return func() error {
		defer f.Close()
		if err := f.Sync(); err != nil {
			return fmt.Errorf("sync %s: %w", file, err)
		}
		return syncDir(filepath.Dir(file))
	}, nil
}

// replaceEvenIfFull is like replaceFile, for the files that a failover changes. On a full disk it
// overwrites the file, which needs no new block but is not atomic. Empty lines fill the rest.
func (u *systemUser) replaceEvenIfFull(file, text string, mode os.FileMode) (sync func() error, err error) {
	if sync, err = u.replaceFile(file, text, mode); !errors.Is(err, syscall.ENOSPC) {
		return sync, err
	}
	if u.Do(func() error { return overwrite(file, text) }) != nil {
		return nil, err
	}
	return func() error { return nil }, nil
}

// overwrite durably changes a file in place. If the text does not fit, the file keeps its meaning.
func overwrite(file, text string) error {
	f, err := command.OpenRegular(file, os.O_WRONLY|os.O_SYNC)
	if err != nil {
		return err
	}
	defer f.Close()
	size, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	if _, err := f.WriteString(strings.Repeat("\n", max(0, len(text)-int(size)))); err != nil {
		return err
	}
	_, err = f.WriteAt([]byte(text+strings.Repeat("\n", max(0, int(size)-len(text)))), 0)
	return err
}

// renameOver writes a temporary file and renames it. It returns the file, still open.
func renameOver(file, text string, mode os.FileMode) (*os.File, error) {
	f, err := os.CreateTemp(filepath.Dir(file), ".understudy-*")
	if err != nil {
		return nil, err
	}
	_, err = f.WriteString(text)
	if err = errors.Join(err, f.Chmod(mode)); err == nil {
		err = os.Rename(f.Name(), file)
	}
	if err != nil {
		f.Close()
		os.Remove(f.Name())
		return nil, err
	}
	return f, nil
}

// writeFile replaces a file atomically and durably.
func (u *systemUser) writeFile(file, text string, mode os.FileMode) error {
	sync, err := u.replaceFile(file, text, mode)
	if err != nil {
		return err
	}
	return sync()
}

// refreshFile is like writeFile, but does nothing if the file already has that text.
func (u *systemUser) refreshFile(file, text string, mode os.FileMode) error {
	if now, err := u.ReadFile(file); err == nil && string(now) == text {
		return nil
	}
	return u.writeFile(file, text, mode)
}

// syncDir makes the entries of a folder durable. It opens nothing but a folder, so root may call
// it where PostgreSQL's user can plant a FIFO or a link to a device.
func syncDir(path string) error {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return fmt.Errorf("sync: %w", err)
	}
	defer f.Close()
	if err := f.Sync(); err != nil {
		return fmt.Errorf("sync %s: %w", path, err)
	}
	return nil
}

// checkWritable fails if PostgreSQL's user cannot create a file in dir.
func (u *systemUser) checkWritable(dir string) error {
	return u.Write(func() error { return unix.Faccessat(unix.AT_FDCWD, dir, unix.W_OK|unix.X_OK, unix.AT_EACCESS) })
}

// makeDir durably creates a folder as PostgreSQL's user.
func (u *systemUser) makeDir(dir string, mode os.FileMode) error {
	if _, err := os.Stat(dir); err == nil {
		return nil
	}
	return u.Write(func() error { return createDir(dir, mode) })
}

// giveDir creates a folder for PostgreSQL's user, in a place which that user does not control.
func (u *systemUser) giveDir(dir string, mode os.FileMode) error {
	if _, err := os.Stat(dir); err == nil {
		return nil
	}
	if err := createDir(dir, mode); err != nil {
		return err
	}
	if err := u.Own(dir); err != nil {
		return fmt.Errorf("create folder %s: %w", dir, err)
	}
	return nil
}

func createDir(dir string, mode os.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil {
		return fmt.Errorf("create folder: %w", err)
	}
	if err := os.Mkdir(dir, mode); err != nil && !os.IsExist(err) {
		return fmt.Errorf("create folder: %w", err)
	}
	return syncDir(filepath.Dir(dir))
}

// remove is removeFiles as PostgreSQL's user.
func (u *systemUser) remove(files ...string) error {
	return u.Do(func() error { return removeFiles(files...) })
}

// removeAll is os.RemoveAll as PostgreSQL's user.
func (u *systemUser) removeAll(dir string) error {
	return u.Do(func() error { return os.RemoveAll(dir) })
}

// rename is os.Rename as PostgreSQL's user.
func (u *systemUser) rename(from, to string) error {
	return u.Do(func() error { return os.Rename(from, to) })
}

// removeFiles deletes files and ignores missing ones.
func removeFiles(files ...string) error {
	for _, f := range files {
		if err := os.Remove(f); err != nil && !os.IsNotExist(err) {
			return fmt.Errorf("remove: %w", err)
		}
	}
	return nil
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// confQuote quotes a value for a PostgreSQL configuration file.
func confQuote(v string) string { return "'" + confEscape.Replace(v) + "'" }

var (
	confEscape   = strings.NewReplacer(`'`, `''`, `\`, `\\`, "\n", `\n`, "\r", `\r`)
	confUnescape = strings.NewReplacer(`''`, `'`, `\\`, `\`, `\n`, "\n", `\r`, "\r")
)

func (u *systemUser) readOptional(file string) (string, error) {
	text, err := u.ReadFile(file)
	if err != nil && !isMissing(err) {
		return "", fmt.Errorf("read authentication rules: %w", err)
	}
	return string(text), nil
}
