// Package statefile replaces a file atomically and durably, with one JSON value or with text. A
// reader sees either the old or the new content, even after a crash.
package statefile

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"github.com/google/renameio/v2"
)

// Write atomically replaces the file with v, with mode 0600. It creates the folder if needed.
func Write(file string, v any) error { return WriteMode(file, v, 0o600) }

// WriteMode is like Write with the given mode.
func WriteMode(file string, v any, mode os.FileMode) error {
	text, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	return Install(file, append(text, '\n'), mode)
}

// Read returns the value that Write stored. The error wraps fs.ErrNotExist if the file is missing.
// Like ReadWithoutLink, it refuses a link.
func Read[T any](file string) (T, error) {
	var v T
	text, err := ReadWithoutLink(file)
	if err != nil {
		return v, fmt.Errorf("read state: %w", err)
	}
	if err := json.Unmarshal(text, &v); err != nil {
		return v, fmt.Errorf("read state %s: %w", file, err)
	}
	return v, nil
}

// ReadWithoutLink reads a file that every daemon can replace with a link. Root, file-sync and
// backup-runner can read every file, and would pass on the link's target. The error for a link
// wraps syscall.ELOOP.
func ReadWithoutLink(file string) ([]byte, error) {
	f, err := os.OpenFile(file, os.O_RDONLY|syscall.O_NOFOLLOW, 0)
	if errors.Is(err, syscall.ELOOP) {
		err = fmt.Errorf("%w; the file must not be a symbolic link", err)
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(f)
}

// Install is like WriteText, but creates the folder if needed.
func Install(file string, text []byte, mode os.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	return WriteText(file, text, mode)
}

// WriteText atomically replaces the file with text. When root writes it, the file gets the owner of
// its folder, so that the daemons can read what an operator's command wrote.
func WriteText(file string, text []byte, mode os.FileMode) error {
	if err := writeText(file, text, mode); err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	return nil
}

func writeText(file string, text []byte, mode os.FileMode) error {
	// Set the temporary folder, or renameio probes the system's on every call.
	f, err := renameio.NewPendingFile(file, renameio.WithStaticPermissions(mode), renameio.WithTempDir(filepath.Dir(file)))
	if err != nil {
		return err
	}
	defer f.Cleanup() // does nothing after the rename
	if _, err := f.Write(text); err != nil {
		return err
	}
	if os.Geteuid() == 0 {
		folder, err := os.Stat(filepath.Dir(file))
		if err != nil {
			return err
		}
		owner := folder.Sys().(*syscall.Stat_t)
		if err := f.Chown(int(owner.Uid), int(owner.Gid)); err != nil {
			return err
		}
	}
	if err := f.CloseAtomicallyReplace(); err != nil {
		return err
	}
	return syncDirOf(file) // renameio syncs only the content
}

// syncDirOf makes the file's name durable. Until then, a power cut can undo a rename.
func syncDirOf(file string) error {
	dir, err := os.OpenFile(filepath.Dir(file), os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Sync()
}
