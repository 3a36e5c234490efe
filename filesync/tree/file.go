package tree

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// Permissions are the bits of a mode that are read and written: never setuid or setgid.
const Permissions = fs.ModePerm | fs.ModeSticky

// ErrReplaced means that a name no longer leads to the expected file. The application's user can
// rename a file that it cannot read onto any name, and must not become its owner that way.
var ErrReplaced = errors.New("another file has taken the name")

// Meta is what a file has beside its data.
type Meta struct {
	Mode     fs.FileMode // type and Permissions
	UID, GID int         // -1: leave as it is
	ModTime  time.Time   // of a regular file
	Target   string      // of a symbolic link
}

// Info describes a file on disk.
type Info struct {
	Meta
	Size       int64
	Allocated  int64     // less than Size if the file is sparse
	Changed    time.Time // ctime, which no program can set
	Written    time.Time // mtime, of any type of file
	ID         ID
	HardLinked bool // a regular file that has several names
}

// ID stays the same when a file is renamed.
type ID struct{ Device, Inode uint64 }

// IsSpecial reports whether the file is a socket, a pipe or a device.
func (m Meta) IsSpecial() bool { return m.Mode&fs.ModeIrregular != 0 }

// IsSymlink reports whether the file is a symbolic link.
func (m Meta) IsSymlink() bool { return m.Mode&fs.ModeSymlink != 0 }

// isSameFile also compares owner, mode and target, because a new file can reuse an inode.
func (i Info) isSameFile(other Info) bool {
	return i.ID == other.ID && i.Mode == other.Mode && i.UID == other.UID && i.GID == other.GID &&
		i.Target == other.Target
}

// IsUnchangedSince reports whether this is the same file as before, with the same size and
// modification time. It ignores ctime, which a rename changes.
func (i Info) IsUnchangedSince(before Info) bool {
	return i.isSameFile(before) && i.Size == before.Size && i.ModTime.Equal(before.ModTime)
}

// Stat describes a name. It does not follow a symbolic link.
func (d *Dir) Stat(name string) (info Info, err error) {
	err = d.at("stat", name, func(dir int, base string) error {
		var s unix.Stat_t
		if err := unix.Fstatat(dir, base, &s, unix.AT_SYMLINK_NOFOLLOW); err != nil {
			return err
		}
		if info = infoOf(&s); !info.IsSymlink() {
			return nil
		}
		// Another link may take the name at any time, so owner and target come from one descriptor.
		return withPath(dir, base, func(_ int, opened Info) error { info = opened; return nil })
	})
	return info, err
}

// withPath opens base in dir with O_PATH, even if it is a symbolic link, and calls do.
func withPath(dir int, base string, do func(fd int, info Info) error) error {
	fd, err := unix.Openat(dir, base, unix.O_PATH|noFollow, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	var s unix.Stat_t
	if err := unix.Fstat(fd, &s); err != nil {
		return err
	}
	info := infoOf(&s)
	if info.IsSymlink() {
		target := make([]byte, unix.PathMax)
		n, err := unix.Readlinkat(fd, "", target)
		if err != nil {
			return err
		}
		info.Target = string(target[:n])
	}
	return do(fd, info)
}

// StatFile describes an open file, whatever has happened to its name.
func StatFile(file *os.File) (Info, error) {
	var s unix.Stat_t
	if err := unix.Fstat(int(file.Fd()), &s); err != nil {
		return Info{}, &fs.PathError{Op: "stat", Path: file.Name(), Err: err}
	}
	return infoOf(&s), nil
}

// infoOf leaves out the target of a symbolic link.
func infoOf(s *unix.Stat_t) Info {
	info := Info{
		Meta:    Meta{Mode: fs.FileMode(s.Mode).Perm(), UID: int(s.Uid), GID: int(s.Gid)},
		Changed: time.Unix(s.Ctim.Unix()), Written: time.Unix(s.Mtim.Unix()), ID: ID{s.Dev, s.Ino},
	}
	if s.Mode&unix.S_ISVTX != 0 {
		info.Mode |= fs.ModeSticky
	}
	switch s.Mode & unix.S_IFMT {
	case unix.S_IFREG:
		info.Size, info.Allocated, info.ModTime = s.Size, s.Blocks*512, info.Written
		info.HardLinked = s.Nlink > 1
	case unix.S_IFDIR:
		info.Mode |= fs.ModeDir
	case unix.S_IFLNK:
		info.Mode |= fs.ModeSymlink
	default:
		info.Mode |= fs.ModeIrregular
	}
	return info
}

// Create makes a file, a directory or a symbolic link that does not exist yet. fill writes the
// data of a file. After an error the caller removes the name.
func (d *Dir) Create(name string, m Meta, fill func(*os.File) error) error {
	if m.IsSymlink() {
		err := d.at("link", name, func(dir int, base string) error { return unix.Symlinkat(m.Target, dir, base) })
		if err != nil {
			return err
		}
		return d.finishLink(name, m)
	}
	return d.Beside(name, func(d *Dir) error {
		foreignACL, err := d.inheritsForeignACL(name, m.UID)
		if err != nil {
			return err
		}
		if !m.Mode.IsDir() {
			return d.createFile(name, m, fill, foreignACL)
		}
		err = d.at("mkdir", name, func(dir int, base string) error { return unix.Mkdirat(dir, base, 0o700) })
		if err != nil {
			return err
		}
		return d.finishDir(name, m, foreignACL)
	})
}

func (d *Dir) createFile(name string, m Meta, fill func(*os.File) error, foreignACL bool) error {
	f, err := d.openFile(name, unix.O_WRONLY|unix.O_CREAT|unix.O_EXCL)
	if err != nil {
		return err
	}
	if err = fill(f); err == nil {
		err = setMeta(f, m, foreignACL)
	}
	return errors.Join(err, f.Close())
}

// finishLink sets the owner of a new symbolic link. Another user's link may have taken its name.
func (d *Dir) finishLink(name string, m Meta) error {
	return d.chownIf(name, m.UID, m.GID, func(i Info) bool { return i.IsSymlink() && i.Target == m.Target })
}

// finishDir sets the Meta of a new directory. Another user's directory may have taken its name.
func (d *Dir) finishDir(name string, m Meta, foreignACL bool) error {
	return d.withFile(name, m, func(f *os.File, info Info) error {
		if err := checkEmpty(f); err != nil {
			return err
		}
		return setMeta(f, m, foreignACL || info.UID != self && isForeign(info.UID, m.UID))
	})
}

// checkEmpty tells a new directory from one that holds somebody's files.
func checkEmpty(dir *os.File) error {
	switch _, err := dir.Readdirnames(1); {
	case err == nil:
		return &fs.PathError{Op: "mkdir", Path: dir.Name(), Err: ErrReplaced}
	case !errors.Is(err, io.EOF):
		return err
	}
	return nil
}

// SetMeta changes the owner, mode and time of a file or a directory.
func (d *Dir) SetMeta(name string, m Meta) error {
	return d.withFile(name, m, func(f *os.File, info Info) error { return setMeta(f, m, isForeign(info.UID, m.UID)) })
}

// SetMetaOf is SetMeta for the file that Stat has seen. For any other it returns ErrReplaced.
func (d *Dir) SetMetaOf(name string, seen Info, m Meta) error {
	return d.withFile(name, m, func(f *os.File, info Info) error {
		if !seen.isSameFile(info) {
			return &fs.PathError{Op: "change", Path: f.Name(), Err: ErrReplaced}
		}
		return setMeta(f, m, isForeign(info.UID, m.UID))
	})
}

// withFile opens a name, as a directory if m describes one, and calls do.
func (d *Dir) withFile(name string, m Meta, do func(*os.File, Info) error) error {
	flags := unix.O_RDONLY
	if m.Mode.IsDir() {
		flags = dirFlags
	}
	f, err := d.openFile(name, flags)
	if err != nil {
		return err
	}
	info, err := StatFile(f)
	if err == nil {
		err = do(f, info)
	}
	return errors.Join(err, f.Close())
}

// Chown changes only the owner of the file that Stat has seen. For any other it returns
// ErrReplaced. It does not follow a symbolic link.
func (d *Dir) Chown(name string, seen Info, uid, gid int) error {
	return d.chownIf(name, uid, gid, seen.isSameFile)
}

func (d *Dir) chownIf(name string, uid, gid int, expected func(Info) bool) error {
	return d.at("chown", name, func(dir int, base string) error {
		return withPath(dir, base, func(fd int, info Info) error {
			if !expected(info) {
				return ErrReplaced
			}
			err := unix.Fchownat(fd, "", uid, gid, unix.AT_EMPTY_PATH)
			if err != nil || info.IsSymlink() || !isForeign(info.UID, uid) {
				return err
			}
			return removeACLs(fd, info.Mode.IsDir())
		})
	})
}

// Touch sets the times of a name to now. It does not follow a symbolic link.
func (d *Dir) Touch(name string) error {
	return d.at("touch", name, func(dir int, base string) error {
		return unix.UtimesNanoAt(dir, base, nil, unix.AT_SYMLINK_NOFOLLOW)
	})
}

func setMeta(f *os.File, m Meta, foreignACL bool) error {
	chowned := f.Chown(m.UID, m.GID)
	if foreignACL { // before the mode gives it effect
		if err := removeACLs(int(f.Fd()), m.Mode.IsDir()); err != nil {
			return &fs.PathError{Op: "change", Path: f.Name(), Err: err}
		}
	}
	if err := errors.Join(chowned, f.Chmod(m.Mode&Permissions)); err != nil || m.ModTime.IsZero() {
		return err
	}
	t, err := unix.TimeToTimespec(m.ModTime)
	if err != nil {
		return err
	}
	if err := unix.UtimesNano(procPath(int(f.Fd())), []unix.Timespec{t, t}); err != nil {
		return &fs.PathError{Op: "set the time of", Path: f.Name(), Err: err}
	}
	return nil
}

// CopyTo is Copy from a name, but may use the reserve: a restore must not stop halfway.
func (d *Dir) CopyTo(to *os.File, name string) error {
	from, err := d.Read(name)
	if err != nil {
		return err
	}
	defer from.Close()
	return copyThrough(to, to, from)
}

// Copy writes the data of a file into an empty one. Holes stay holes, and the reserve stays free.
func Copy(to, from *os.File) error { return copyThrough(ReserveWriter{to}, to, from) }

func copyThrough(w io.WriterAt, to, from *os.File) error {
	size, err := from.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	for end := int64(0); end < size; {
		start, err := from.Seek(end, unix.SEEK_DATA)
		if errors.Is(err, unix.ENXIO) {
			break // the rest is a hole
		} else if err != nil {
			return err
		}
		if end, err = from.Seek(start, unix.SEEK_HOLE); err != nil {
			return err
		}
		if _, err := io.Copy(io.NewOffsetWriter(w, start), io.NewSectionReader(from, start, end-start)); err != nil {
			return err
		}
	}
	return to.Truncate(size)
}
