package restore

import (
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// checkRoom returns an error unless install has room on every disk that it writes to. The stage
// must be filled, because it stays until the end.
func checkRoom(dir string, changes backups.Changes, from stage) error {
	root, err := tree.Open(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	keep, err := deviceOf(string(from))
	if err != nil {
		return err
	}
	disks, diskOf := map[uint64]string{keep: string(from)}, map[cluster.FilePath]string{}
	for _, f := range slices.Concat(changes.Remove, changes.Write) {
		name, device, err := nearestDir(root, relative(f.Path))
		if err != nil {
			return err
		}
		if disks[device] == "" {
			disks[device] = filepath.Join(dir, name)
		}
		diskOf[f.Path] = disks[device]
	}
	changes.Remove, changes.Replace = withoutHoles(root, changes.Remove), withoutHoles(root, changes.Replace)
	bytes, inodes := changes.RoomNeeded(diskOf, string(from)), changes.InodesNeeded(diskOf, string(from))
	for _, disk := range slices.Sorted(maps.Keys(bytes)) {
		if err := checkDisk(disk, bytes[disk], inodes[disk]); err != nil {
			return fmt.Errorf("the files need %s and %s more on the disk of %s: %w; make room there",
				cluster.FormatBytes(bytes[disk]), cluster.Plural(int(inodes[disk]), "inode"), disk, err)
		}
	}
	return nil
}

func deviceOf(dir string) (uint64, error) {
	d, err := tree.Open(dir)
	if err != nil {
		return 0, err
	}
	defer d.Close()
	info, err := d.Stat(".")
	return info.ID.Device, err
}

// nearestDir returns name if it is a directory, or else the nearest one above it that exists.
func nearestDir(root *tree.Dir, name string) (dir string, device uint64, err error) {
	info, err := root.Stat(name)
	if name != "." && (tree.IsMissing(err) || err == nil && !info.Mode.IsDir()) {
		return nearestDir(root, path.Dir(name))
	}
	return name, info.ID.Device, err
}

// withoutHoles gives each sparse file the size that its copy takes, and that its removal frees.
func withoutHoles(root *tree.Dir, files []cluster.FileVersion) []cluster.FileVersion {
	files = slices.Clone(files)
	for i, f := range files {
		if info, err := root.Stat(relative(f.Path)); err == nil {
			files[i].Size = min(f.Size, info.Allocated)
		}
	}
	return files
}

func checkDisk(dir string, bytes, inodes int64) error {
	d, err := tree.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	if bytes == 0 && inodes == 0 { // the restore may be what frees the inodes
		return d.CheckWritable()
	}
	return d.CheckRoomFor(inodes, bytes)
}

// databaseReserve is what a snapshot leaves free on the disk of the database, as a restore does.
const databaseReserve = 256 << 20

// leavingRoom returns a writer that fails before it fills the disk of the database.
func (h *Host) leavingRoom(file *os.File) io.Writer {
	var own, database syscall.Stat_t
	if syscall.Fstat(int(file.Fd()), &own) != nil || syscall.Stat(h.Config.Postgres.DataDir, &database) != nil || own.Dev != database.Dev {
		return file
	}
	return reservingWriter{file}
}

type reservingWriter struct{ file *os.File }

func (w reservingWriter) Write(p []byte) (int, error) {
	var disk syscall.Statfs_t
	if syscall.Fstatfs(int(w.file.Fd()), &disk) == nil && int64(disk.Bavail)*disk.Bsize < databaseReserve {
		return 0, fmt.Errorf("%w: the database needs the last %d MB at %s; make room there, or choose another disk",
			syscall.ENOSPC, databaseReserve>>20, filepath.Dir(w.file.Name()))
	}
	return w.file.Write(p)
}
