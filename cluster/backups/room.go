package backups

import (
	"io/fs"
	"path"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// blockSize is what a small file takes on most file systems.
const blockSize = 4096

// RoomNeeded returns how many more bytes each disk holds at most while a restore applies the
// changes. The restore first copies the present files to the disk keep.
func (c Changes) RoomNeeded(diskOf map[cluster.FilePath]string, keep string) map[string]int64 {
	var copies int64
	for _, f := range slices.Concat(c.Remove, c.Replace) {
		copies += onDisk(f)
		if f.Mode.Type() == fs.ModeSymlink { // it has no size, but its copy is a plain file
			copies += blockSize
		}
	}
	return c.peakUse(diskOf, keep, copies, onDisk)
}

// InodesNeeded is RoomNeeded for inodes. The copies also need the directories above them.
func (c Changes) InodesNeeded(diskOf map[cluster.FilePath]string, keep string) map[string]int64 {
	copies := map[string]bool{}
	for _, f := range slices.Concat(c.Remove, c.Replace) {
		for name := string(f.Path); !f.Mode.IsDir() && !copies[name]; name = path.Dir(name) {
			copies[name] = true
		}
	}
	return c.peakUse(diskOf, keep, int64(len(copies)), func(cluster.FileVersion) int64 { return 1 })
}

// peakUse follows a restore from the moment in which it has made its copies. It removes files, and
// then writes each file beside the one that it replaces.
func (c Changes) peakUse(diskOf map[cluster.FilePath]string, keep string, copies int64, use func(cluster.FileVersion) int64) map[string]int64 {
	used, peak := map[string]int64{}, map[string]int64{}
	add := func(disk string, amount int64) {
		used[disk] += amount
		peak[disk] = max(peak[disk], used[disk])
	}
	add(keep, copies)
	for _, f := range c.Remove {
		add(diskOf[f.Path], -use(f))
	}
	replaced := byPath(c.Replace)
	for _, f := range c.Write {
		add(diskOf[f.Path], use(f))
		if old, exists := replaced[f.Path]; exists {
			add(diskOf[f.Path], -use(old))
		}
	}
	return peak
}

func onDisk(f cluster.FileVersion) int64 { return (f.Size + blockSize - 1) / blockSize * blockSize }
