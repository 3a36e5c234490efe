package filesync

import (
	"fmt"
	"path/filepath"

	"github.com/understudy-ha/understudy/filesync/tree"
)

// stateDir is Options.StateDir. Every daemon can put links there, or replace it with one. A link
// through /proc/PID/fd leaves the sandbox, so all writes must go through these methods.
type stateDir string

// parent is the last directory in the path that the other daemons cannot replace.
func (s stateDir) parent() string { return filepath.Dir(filepath.Clean(string(s))) }

func (s stateDir) path(dir, name string) string { return filepath.Join(string(s), dir, name) }

func (s stateDir) termsFile(folderID string) string { return s.path("folders", folderID+".json") }

func (s stateDir) indexFile(folderID string) string { return s.path("index", folderID+".db") }

// openDirOf opens the directory of a file, and creates it if needed.
func (s stateDir) openDirOf(file string) (*tree.Dir, error) {
	return tree.OpenBelow(s.parent(), filepath.Dir(file), 0o700)
}

// write stores v with statefile's Write or Keep, which follow no link in place of the file.
func (s stateDir) write(store func(string, any) error, file string, v any) error {
	dir, err := s.openDirOf(file)
	if err != nil {
		return err
	}
	defer dir.Close()
	if err := store(filepath.Join(dir.ProcPath(), filepath.Base(file)), v); err != nil {
		return fmt.Errorf("save %s: %w", file, err)
	}
	return nil
}

func (s stateDir) remove(file string) error {
	dir, err := s.openDirOf(file)
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Remove(filepath.Base(file))
}
