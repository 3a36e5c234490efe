package tree

// A Meta has no ACL, but a new file inherits the default ACL of its directory, and a file keeps its
// ACLs when its owner changes. The group's bits of the mode then open the file to everybody whom
// the ACL names. So a file of root keeps only the ACLs that root has chosen. Other files keep all,
// because two users may share a folder through a default ACL.

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// self owns what this process creates.
var self = os.Geteuid()

// isForeign reports whether a file of owner must lose the ACLs that the user chooser has set.
func isForeign(chooser, owner int) bool { return owner == 0 && chooser != 0 }

// inheritsForeignACL reports whether a new file of owner must lose the ACLs that it inherits.
func (d *Dir) inheritsForeignACL(name string, owner int) (bool, error) {
	if owner < 0 {
		owner = self
	}
	if owner != 0 {
		return false, nil
	}
	var s unix.Stat_t
	err := d.at("create", name, func(dir int, _ string) error { return unix.Fstat(dir, &s) })
	return isForeign(int(s.Uid), owner), err
}

// removeACLs follows a change of the owner, because the former owner can set an ACL until then. It
// uses a path, because fd may have O_PATH.
func removeACLs(fd int, isDir bool) error {
	names := []string{"system.posix_acl_access"}
	if isDir {
		names = append(names, "system.posix_acl_default")
	}
	for _, name := range names {
		err := unix.Removexattr(procPath(fd), name)
		if err != nil && !errors.Is(err, unix.ENODATA) && !errors.Is(err, unix.EOPNOTSUPP) {
			return fmt.Errorf("remove the ACL: %w", err)
		}
	}
	return nil
}
