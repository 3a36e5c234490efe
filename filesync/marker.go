package filesync

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"syscall"

	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/tree"
)

const markerText = "understudy syncs this folder only while this file exists. It tells the folder from an empty mount point.\n"

func (f *folder) marker() string { return folders.Marker(f.ID) }

// createMarker creates the folder and its marker.
func (f *folder) createMarker() error {
	if err := os.MkdirAll(f.Path, 0o755); err != nil {
		return f.explain(err)
	}
	root, err := tree.OpenExactly(f.Path)
	if err != nil {
		return err
	}
	defer root.Close()
	dir, temp := path.Dir(f.marker()), f.tempName(f.marker())
	err = root.Create(dir, tree.Meta{Mode: fs.ModeDir | 0o755, UID: -1, GID: -1}, nil)
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return f.explain(err)
	}
	defer root.Remove(temp) // if it was not renamed
	if err := root.Create(temp, tree.Meta{Mode: 0o644, UID: -1, GID: -1}, func(file *os.File) error {
		_, err := file.WriteString(markerText)
		return err
	}); err != nil {
		return f.explain(err)
	}
	if err := root.Rename(temp, f.marker(), true); err != nil {
		return err
	}
	return root.Sync(map[string]bool{".": true, dir: true, f.marker(): true})
}

// markerInode identifies the folder: a copy has another one. It is zero for the empty marker that
// explain advises to create.
func (f *folder) markerInode() uint64 {
	var s syscall.Stat_t
	if err := syscall.Lstat(path.Join(f.Path, f.marker()), &s); err != nil || s.Size == 0 {
		return 0
	}
	return s.Ino
}

// explain adds the remedy to an error of the whole folder.
func (f *folder) explain(err error) error {
	marker := path.Join(f.Path, f.marker())
	switch {
	case tree.IsMissing(err):
		return fmt.Errorf("its marker %s is missing. Mount the folder's file system. If the files are lost, "+
			"fetch them from the other nodes: mkdir -p %s && touch %s", marker, path.Dir(marker), marker)
	case errors.Is(err, syscall.EROFS):
		return fmt.Errorf("%w. Mount it writable. If the folder is new, run: understudy install-permissions && systemctl restart understudy-file-sync", err)
	}
	return err
}
