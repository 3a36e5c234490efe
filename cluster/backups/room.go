package backups

import (
	"io/fs"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// blockSize is what a small file takes on most file systems.
const blockSize = 4096

// RoomNeeded returns how far the use of each disk rises at most while a restore applies the
// changes. The restore first copies the present files to the disk keep. It then removes files, and
// then writes each file beside the one that it replaces.
func (c Changes) RoomNeeded(diskOf map[cluster.FilePath]string, keep string) map[string]int64 {
	used, peak := map[string]int64{}, map[string]int64{}
	add := func(disk string, bytes int64) {
		used[disk] += bytes
		peak[disk] = max(peak[disk], used[disk])
	}
	for _, f := range slices.Concat(c.Remove, c.Replace) {
		add(keep, onDisk(f))
		if f.Mode.Type() == fs.ModeSymlink { // it has no size, but its copy is a plain file
			add(keep, blockSize)
		}
	}
	for _, f := range c.Remove {
		add(diskOf[f.Path], -onDisk(f))
	}
	replaced := byPath(c.Replace)
	for _, f := range c.Write {
		add(diskOf[f.Path], onDisk(f))
		add(diskOf[f.Path], -onDisk(replaced[f.Path]))
	}
	return peak
}

func onDisk(f cluster.FileVersion) int64 { return (f.Size + blockSize - 1) / blockSize * blockSize }
