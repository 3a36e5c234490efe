package configsync

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"unicode/utf8"

	"github.com/understudy-ha/understudy/cluster"
)

// The limits of one path.
const (
	maxFiles = 1000
	maxBytes = 4 << 20
)

// ignored matches the temporary files of editors, package managers and this package. They are
// neither copied nor deleted.
var ignored = []string{tempName, "*~", ".*.sw?", ".#*", "#*#", "*.dpkg-*", "*.ucf-*", "*.rpmnew", "*.rpmsave"}

// IsIgnored reports whether the last element of a path names a temporary file or folder.
func IsIgnored(name string) bool {
	return slices.ContainsFunc(ignored, func(pattern string) bool {
		matches, _ := filepath.Match(pattern, filepath.Base(name))
		return matches
	})
}

// files is the content of a path. A folder comes before its content. It is empty if the path does
// not exist.
type files []cluster.ConfigFile

func (list files) find(name string) (cluster.ConfigFile, bool) {
	i := slices.IndexFunc(list, func(f cluster.ConfigFile) bool { return f.Name == name })
	if i < 0 {
		return cluster.ConfigFile{}, false
	}
	return list[i], true
}

// hasContent reports whether the path exists, and is more than an empty folder.
func (list files) hasContent() bool {
	return len(list) > 1 || len(list) == 1 && list[0].Type != cluster.ConfigFolder
}

func (list files) equal(other files) bool { return slices.EqualFunc(list, other, same) }

func same(a, b cluster.ConfigFile) bool {
	return a.Name == b.Name && a.Type == b.Type && a.Owner == b.Owner && a.Group == b.Group &&
		a.Mode == b.Mode && bytes.Equal(a.Content, b.Content)
}

// tree is a file or a folder on this host.
//
// Only root may write to its folders, and to those above it. read checks each folder before it
// looks inside. So no other user can create, rename or link anything there, and a name still means
// the same file when it is used after a check.
type tree struct {
	top      string // the host's /etc
	path     string
	accounts *accounts
}

// read returns the content of the tree. It follows no symbolic link.
func (t tree) read() (files, error) {
	if err := t.checkParent(filepath.Dir(t.path)); err != nil {
		return nil, err
	}
	var list files
	room := int64(maxBytes)
	err := filepath.WalkDir(t.path, func(path string, d fs.DirEntry, err error) error {
		switch {
		case errors.Is(err, fs.ErrNotExist):
			return nil
		case err != nil:
			return err
		case path != t.path && IsIgnored(path) && d.IsDir():
			return filepath.SkipDir
		case path != t.path && IsIgnored(path):
			return nil
		}
		f, err := t.readFile(path, room)
		if err != nil {
			return err
		}
		list, room = append(list, f), room-int64(len(f.Content))
		if len(list) > maxFiles || room < 0 {
			return t.tooLarge()
		}
		return t.checkFile(f)
	})
	return list, err
}

func (t tree) tooLarge() error {
	return fmt.Errorf("%s has more than %d files or %d MiB; list it under files: instead", t.path, maxFiles, maxBytes>>20)
}

// checkParent checks a folder above the tree, after those above that.
func (t tree) checkParent(dir string) error {
	if dir != t.top {
		if err := t.checkParent(filepath.Dir(dir)); err != nil {
			return err
		}
	}
	info, err := os.Lstat(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		// Its mode may be what protects the files, and that mode is not in the snapshot.
		return fmt.Errorf("the folder %s does not exist; install the application, or create the folder", dir)
	case err != nil:
		return err
	case !info.IsDir():
		return fmt.Errorf("%s is a symbolic link or a file; write the real path in understudy.yaml", dir)
	}
	return t.checkFolder(dir, t.describe(info))
}

func (t tree) checkFolder(dir string, f cluster.ConfigFile) error {
	if !t.accounts.isRoot(f.Owner) || f.Mode&0o022 != 0 {
		return fmt.Errorf("users other than root can write to the folder %s; "+
			"give it to root and run 'chmod go-w' on it, or list it under files: instead", dir)
	}
	return nil
}

// checkFile holds the rules for a file, on this host or from another.
func (t tree) checkFile(f cluster.ConfigFile) error {
	path := filepath.Join(t.path, f.Name)
	switch {
	case !utf8.ValidString(f.Name): // JSON would change it
		return fmt.Errorf("the name %q is not valid UTF-8; rename or delete it", path)
	case f.Type == cluster.ConfigFolder:
		return t.checkFolder(path, f)
	case f.Type == cluster.ConfigLink && f.Name == ".":
		return fmt.Errorf("%s is a symbolic link; write the real path in understudy.yaml", path)
	case f.Type == cluster.ConfigLink && !t.accounts.isRoot(f.Owner):
		return fmt.Errorf("the symbolic link %s belongs to %s, not to root; "+
			"check where it points, and run 'chown -h root' on it or delete it", path, f.Owner)
	case f.Type != cluster.ConfigLink && f.Type != cluster.ConfigRegular:
		return fmt.Errorf("%s is not a file, a folder or a symbolic link; move it away", path)
	}
	return nil
}

// describe returns the owner and the mode of a file, without setuid, setgid and sticky bits.
func (t tree) describe(info fs.FileInfo) cluster.ConfigFile {
	stat := info.Sys().(*syscall.Stat_t)
	return cluster.ConfigFile{Owner: t.accounts.user(stat.Uid), Group: t.accounts.group(stat.Gid), Mode: uint32(info.Mode().Perm())}
}

// readFile reads at most one byte more than limit. A special file gets no type.
func (t tree) readFile(path string, limit int64) (f cluster.ConfigFile, err error) {
	info, err := os.Lstat(path)
	if err != nil {
		return f, err
	}
	f = t.describe(info)
	if f.Name, err = filepath.Rel(t.path, path); err != nil {
		return f, err
	}
	switch info.Mode().Type() {
	case fs.ModeDir:
		f.Type = cluster.ConfigFolder
	case fs.ModeSymlink:
		target, err := os.Readlink(path)
		f.Type, f.Content = cluster.ConfigLink, []byte(target)
		return f, err
	case 0:
		// Somebody may have linked one of root's secrets here while the folder was still theirs.
		if info.Sys().(*syscall.Stat_t).Nlink > 1 && t.accounts.isRoot(f.Owner) {
			return f, fmt.Errorf("%s has another hard link; replace it with a copy", path)
		}
		f.Type = cluster.ConfigRegular
		f.Content, err = readContent(path, limit+1)
	}
	return f, err
}

// openFile opens a file or a folder of the tree for reading.
func openFile(path string) (*os.File, error) {
	// Without O_NONBLOCK, the file's owner could hold up the call with a lease.
	return os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
}

func readContent(path string, limit int64) ([]byte, error) {
	f, err := openFile(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, limit))
}
