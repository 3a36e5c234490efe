package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/node"
)

// CheckMarkers fails if the marker of a synced folder is missing. file-sync sees its folders
// through bind mounts, so it misses the unmounting of a file system above a folder. CheckMarkers
// skips a folder that this process may not look into.
func CheckMarkers(host *node.Host) error {
	for _, f := range host.Config.Files {
		id, _ := folders.ID(host.Layout.Root, f.Path) // file-sync would not run with a bad path
		if _, err := os.Lstat(filepath.Join(f.Path, folders.Marker(id))); errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("folder %s: its marker is missing. Mount its file system, and restart understudy-file-sync", f.Path)
		}
	}
	return nil
}
