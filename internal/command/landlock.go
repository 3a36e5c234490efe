package command

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

// HasLandlock reports whether Op.Readable and Op.Writable have an effect in this process.
func HasLandlock() bool {
	_, _, errno := unix.Syscall(unix.SYS_LANDLOCK_CREATE_RULESET, 0, 0, unix.LANDLOCK_CREATE_RULESET_VERSION)
	return errno == 0
}

// changes are the rights to write, create and remove files. Every kernel with Landlock knows them.
const changes = unix.LANDLOCK_ACCESS_FS_WRITE_FILE | unix.LANDLOCK_ACCESS_FS_REMOVE_DIR | unix.LANDLOCK_ACCESS_FS_REMOVE_FILE |
	unix.LANDLOCK_ACCESS_FS_MAKE_DIR | unix.LANDLOCK_ACCESS_FS_MAKE_REG | unix.LANDLOCK_ACCESS_FS_MAKE_SYM

// confine applies Op.Readable and Op.Writable to the locked thread.
func (r Runner) confine(ctx context.Context, op Op) error {
	var rights uint64
	var readable []string
	if op.Readable != nil {
		rights, readable = unix.LANDLOCK_ACCESS_FS_READ_FILE, append([]string{os.DevNull}, op.Readable...)
	}
	if op.Writable != nil {
		rights |= changes
	}
	if rights == 0 {
		return nil
	}
	return restrict(rights, func(ruleset uintptr) error {
		for _, path := range readable {
			if err := allowReads(ruleset, path); err != nil {
				return fmt.Errorf("%s: %w", path, err)
			}
		}
		for _, dir := range op.Writable {
			f, err := r.openDir(ctx, dir)
			if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
				continue // the program reports it, if it needs the path
			}
			if err != nil {
				return err
			}
			if err := errors.Join(allow(ruleset, f, rights), f.Close()); err != nil {
				return fmt.Errorf("%s: %w", dir, err)
			}
		}
		return nil
	})
}

// openDir opens a directory as the Runner's user, because an NFS server may refuse root. If that
// server hangs, openDir returns when ctx ends.
func (r Runner) openDir(ctx context.Context, dir string) (*os.File, error) {
	var f *os.File
	opened := make(chan error, 1)
	go func() {
		opened <- r.Do(func() (err error) {
			f, err = os.OpenFile(dir, unix.O_PATH|unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
			return err
		})
	}()
	select {
	case err := <-opened:
		if errors.Is(err, unix.ENOTDIR) {
			err = fmt.Errorf("%s must be a directory, and not a link to one", dir)
		}
		return f, err
	case <-ctx.Done():
		return nil, ctx.Err() // the garbage collector closes f
	}
}

// restrict takes rights on files from the locked thread and its programs, whatever their
// capabilities. addRules makes the exceptions. This cannot be undone, and needs Landlock.
func restrict(rights uint64, addRules func(ruleset uintptr) error) error {
	attr := unix.LandlockRulesetAttr{Handled_access_fs: rights}
	ruleset, _, errno := unix.Syscall(unix.SYS_LANDLOCK_CREATE_RULESET, uintptr(unsafe.Pointer(&attr)), unsafe.Sizeof(attr), 0)
	switch errno {
	case 0:
	case unix.ENOSYS, unix.EOPNOTSUPP, unix.EPERM: // EPERM comes from a container's seccomp filter
		return nil
	default:
		return errno
	}
	defer unix.Close(int(ruleset))
	if err := addRules(ruleset); err != nil {
		return err
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}
	if _, _, errno := unix.Syscall(unix.SYS_LANDLOCK_RESTRICT_SELF, ruleset, 0, 0); errno != 0 {
		return errno
	}
	return nil
}

// allowReads adds a file or a directory to a ruleset. See Op.Readable for links.
func allowReads(ruleset uintptr, path string) error {
	f, err := os.OpenFile(path, unix.O_PATH|unix.O_NOFOLLOW, 0)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return nil // the program reports it, if it needs the path
	}
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if info.IsDir() {
		if opened, err := os.Readlink(fmt.Sprint("/proc/self/fd/", f.Fd())); err != nil || opened != path {
			return err
		}
	}
	return allow(ruleset, f, unix.LANDLOCK_ACCESS_FS_READ_FILE)
}

func allow(ruleset uintptr, f *os.File, rights uint64) error {
	rule := unix.LandlockPathBeneathAttr{Allowed_access: rights, Parent_fd: int32(f.Fd())}
	if _, _, errno := unix.Syscall6(unix.SYS_LANDLOCK_ADD_RULE, ruleset, unix.LANDLOCK_RULE_PATH_BENEATH, uintptr(unsafe.Pointer(&rule)), 0, 0, 0); errno != 0 {
		return errno
	}
	return nil
}
