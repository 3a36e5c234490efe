package pgrepl

import (
	"errors"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// entriesChecked limits the work of findUnreadable in each folder.
const entriesChecked = 1000

// findUnreadable returns a file or folder in the data directory that PostgreSQL's user cannot read,
// or "". It checks only the top two levels, where people leave files. The tables lie deeper.
func (d *DataDir) findUnreadable() (path string) {
	_ = d.user.Do(func() error { path = unreadableIn(d.cfg.DataDir, 2); return nil })
	return path
}

// unreadableIn ignores all errors but a denied permission, because files come and go.
func unreadableIn(dir string, levels int) string {
	f, err := os.Open(dir)
	if err != nil {
		return ""
	}
	defer f.Close()
	entries, _ := f.ReadDir(entriesChecked)
	for _, e := range entries {
		path, need := filepath.Join(dir, e.Name()), uint32(unix.R_OK)
		if e.IsDir() {
			need |= unix.X_OK
		}
		if errors.Is(unix.Faccessat(unix.AT_FDCWD, path, need, unix.AT_EACCESS), unix.EACCES) {
			return path
		}
		if e.IsDir() && levels > 1 {
			if found := unreadableIn(path, levels-1); found != "" {
				return found
			}
		}
	}
	return ""
}
