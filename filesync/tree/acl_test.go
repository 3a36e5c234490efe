package tree

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

// letRead does what 'setfacl -m u:1001:rx,d:u:1001:rx DIR' does.
func letRead(dir string) error {
	const owner, user, group, mask, others = 1, 2, 4, 0x10, 0x20
	acl := binary.LittleEndian.AppendUint32(nil, 2)
	for _, tag := range []uint32{owner, user, group, mask, others} {
		rights := uint32(5)
		if tag == owner {
			rights = 7
		}
		acl = binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint32(acl, tag|rights<<16), 1001)
	}
	return errors.Join(unix.Setxattr(dir, "system.posix_acl_access", acl, 0),
		unix.Setxattr(dir, "system.posix_acl_default", acl, 0))
}

// The owner of a directory can set a default ACL there, remove a file of root, and wait until
// file-sync brings it back. The owner can also put that directory in the place of one of root.
func TestOnlyRootChoosesTheACLOfItsFiles(t *testing.T) {
	const root, app, other, unchanged = 0, 1001, 1002, -1
	cases := []struct {
		from, to int
		kept     bool
	}{{os.Geteuid(), os.Geteuid(), true}, {os.Geteuid(), unchanged, true},
		{root, app, true}, {app, app, true}, {app, root, false}, {app, other, true}, {app, unchanged, false}}
	if os.Geteuid() != root { // only root can give a file away
		cases = cases[:2]
	}
	for _, c := range cases {
		top := t.TempDir()
		d, err := Open(top)
		if err != nil {
			t.Fatal(err)
		}
		defer d.Close()
		for _, name := range []string{"/parent", "/set", "/chown", "/swapped"} {
			err = errors.Join(err, os.Mkdir(top+name, 0o700), letRead(top+name), os.Chown(top+name, c.from, -1))
		}
		seen, statErr := d.Stat("chown")
		file, dir := Meta{Mode: 0o640, UID: c.to, GID: -1}, Meta{Mode: fs.ModeDir | 0o750, UID: c.to, GID: -1}
		if err = errors.Join(err, statErr, d.Create("parent/file", file, func(*os.File) error { return nil }),
			d.Create("parent/dir", dir, nil), d.SetMeta("set", dir), d.Chown("chown", seen, c.to, -1),
			d.finishDir("swapped", dir, false)); err != nil {
			t.Fatal(err)
		}
		sameOwner := c.to == unchanged
		for name, want := range map[string]bool{"parent/file": c.kept, "parent/dir": c.kept,
			"set": c.kept || sameOwner, "chown": c.kept || sameOwner, "swapped": c.kept || sameOwner} {
			_, noAccess := unix.Getxattr(top+"/"+name, "system.posix_acl_access", nil)
			_, noDefault := unix.Getxattr(top+"/"+name, "system.posix_acl_default", nil)
			if (noAccess == nil) != want || (noDefault == nil) != (want && name != "parent/file") {
				t.Errorf("%+v: %s: the ACL: %v; the default ACL: %v", c, name, noAccess, noDefault)
			}
		}
	}
}
