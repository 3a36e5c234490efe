package filesync

import (
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// maxUnlinked bounds the descriptors that unlinked holds. Further files are not reported.
const maxUnlinked = 256

// unlinked holds the files that this process has replaced or removed while a program had them open
// for writing. That program's writes succeed, and reach no file in the folder. It is safe for
// concurrent use.
type unlinked struct {
	mu      sync.Mutex
	files   []unlinkedFile // the oldest first
	mounted mounted        // takes over each file that has no writer
}

type unlinkedFile struct {
	*os.File
	name   cluster.FilePath
	before fs.FileInfo // when it still had its name
}

// unlink calls do, which replaces or removes a file, and notes whether it leaves a writer behind.
func (f *folder) unlink(root *tree.Dir, name string, do func() error) error {
	file, err := root.Read(name)
	if err != nil {
		return do() // a name that is new, or a symbolic link, has no writer
	}
	before, statErr := file.Stat()
	err = do()
	if statErr != nil {
		file.Close()
	} else {
		f.engine.unlinked.add(unlinkedFile{file, f.fullName(name), before})
	}
	return err
}

// add takes over the descriptor.
func (u *unlinked) add(f unlinkedFile) {
	if !tree.HasLostWriter(f.File) {
		u.mounted.closeAndWatch(f.File, f.name, false)
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.files) < maxUnlinked {
		u.files = append(u.files, f)
	} else {
		f.Close()
	}
}

func (u *unlinked) close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, f := range u.files {
		f.Close()
	}
	u.files = nil
	u.mounted.close()
}

// problem releases the files that have no writer any more, and describes the others. With
// onlyWritten, it leaves out those that have lost no write yet, such as lock files.
func (u *unlinked) problem(onlyWritten bool) error {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.files = slices.DeleteFunc(u.files, func(f unlinkedFile) bool {
		if tree.HasLostWriter(f.File) {
			return false
		}
		u.mounted.closeAndWatch(f.File, f.name, f.wasWritten())
		return true
	})
	for _, f := range u.files {
		if !onlyWritten || f.wasWritten() {
			return fmt.Errorf("a program still has %q open, which file-sync has replaced or removed, so its writes are lost. "+
				"Save them, and restart the program. See \"Files that a program keeps open\" in docs/guides/files.md", f.name)
		}
	}
	return u.mounted.problem(onlyWritten)
}

func (f unlinkedFile) wasWritten() bool {
	now, err := f.Stat()
	return err != nil || now.Size() != f.before.Size() || !now.ModTime().Equal(f.before.ModTime())
}
