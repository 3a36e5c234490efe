package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/node"
)

// CheckFolders fails if file-sync does not work in the folders that the application sees.
// file-sync sees them through bind mounts, so it misses a change of the file system above a
// folder. CheckFolders skips a folder that this process may not look into.
func CheckFolders(host *node.Host, report cluster.FilesReport) error {
	for _, f := range host.Config.Files {
		id, _ := folders.ID(host.Layout.Root, f.Path) // file-sync would not run with a bad path
		if _, err := os.Lstat(filepath.Join(f.Path, folders.Marker(id))); errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("folder %s: its marker is missing. If somebody has renamed %s, rename it back. "+
				"If a cleanup or rsync --delete has deleted it, see \"A deleted marker\" in docs/guides/folders.md. "+
				"Otherwise restart understudy-file-sync first: it then lists the new files, "+
				"which mounting the right disk would hide", f.Path, folders.MarkerDir)
		} else if err != nil {
			continue // this process may see a stand-in, as for /home with ProtectHome=yes
		}
		var seen syscall.Stat_t
		if synced, ready := report.Roots[id]; ready && syscall.Stat(f.Path, &seen) == nil && synced != (cluster.FileID{Device: seen.Dev, Inode: seen.Ino}) {
			return fmt.Errorf("folder %s: file-sync still works on a disk that was mounted there before. "+
				"Save the new files from the present disk, which nothing copies. "+
				"Then make sure that the right one is mounted, and restart understudy-file-sync", f.Path)
		}
	}
	return nil
}
