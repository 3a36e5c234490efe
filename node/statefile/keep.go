package statefile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// spareSize is the block size of most file systems. Keep pads its files to a multiple of it.
const spareSize = 4096

// Keep is like Write, but also works on a full disk. It maintains a spare file of the same size,
// overwrites and syncs the spare, and exchanges the two files. After one success, later calls need
// no new space unless the value grows by a block.
func Keep(file string, v any) error {
	text, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	// JSON ignores trailing white space.
	pad := spareSize - len(text)%spareSize
	text = append(text, bytes.Repeat([]byte("\n"), pad)...)
	spare := file + ".spare"
	if err := exchange(file, spare, text); err == nil {
		return nil
	}
	if err := Install(file, text, 0o600); err != nil {
		return err
	}
	_ = WriteText(spare, text, 0o600) // the value is safe; the next Keep tries again
	return nil
}

var errNoSpare = errors.New("no spare of that size")

// exchange overwrites the spare with text, and swaps it with the file.
func exchange(file, spare string, text []byte) error {
	f, err := os.OpenFile(spare, os.O_WRONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if info, err := f.Stat(); err != nil || info.Size() != int64(len(text)) {
		return errors.Join(errNoSpare, err)
	}
	if _, err := f.WriteAt(text, 0); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	if err := unix.Renameat2(unix.AT_FDCWD, spare, unix.AT_FDCWD, file, unix.RENAME_EXCHANGE); err != nil {
		return err
	}
	return syncDirOf(file)
}
