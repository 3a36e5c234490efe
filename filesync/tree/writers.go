package tree

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// HasWriter reports whether a process has a regular file open for writing. A process that opens the
// file for writing in that instant waits, or gets EWOULDBLOCK if it has asked not to wait.
func (d *Dir) HasWriter(name string) bool {
	file, err := d.Read(name)
	if err != nil {
		return false
	}
	defer file.Close()
	return hasWriter(file)
}

// HasLostWriter reports whether a file has no name any more, and a process still has it open for
// writing. file must be open only for reading. It delays nobody, because nobody can open the file
// by name.
func HasLostWriter(file *os.File) bool { return IsUnlinked(file) && hasWriter(file) }

// IsUnlinked reports whether a file has no name any more.
func IsUnlinked(file *os.File) bool {
	var s unix.Stat_t
	return unix.Fstat(int(file.Fd()), &s) == nil && s.Nlink == 0
}

// IsOnlyOpenHere reports whether nobody else has a file open, not even for reading. It asks for a
// write lease, and is false if it cannot get one.
func IsOnlyOpenHere(file *os.File) bool { return tryLease(file, unix.F_WRLCK) == nil }

// hasWriter asks for a read lease, which the kernel refuses while there is a writer. It needs
// CAP_LEASE for the file of another user. Without that, and on a file system without leases, the
// result is false.
func hasWriter(file *os.File) bool {
	return errors.Is(tryLease(file, unix.F_RDLCK), unix.EAGAIN) && !serverGrantsLeases(file)
}

func tryLease(file *os.File, kind int) error {
	_, err := unix.FcntlInt(file.Fd(), unix.F_SETLEASE, kind)
	if err == nil {
		_, _ = unix.FcntlInt(file.Fd(), unix.F_SETLEASE, unix.F_UNLCK) // or closing the file does
	}
	return err
}

// serverGrantsLeases reports whether a file is on NFS or SMB. These also refuse a lease if the
// server has not delegated the file, so a refusal proves no writer.
func serverGrantsLeases(file *os.File) bool {
	var s unix.Statfs_t
	if unix.Fstatfs(int(file.Fd()), &s) != nil {
		return false
	}
	kind := uint32(s.Type)
	return kind == unix.NFS_SUPER_MAGIC || kind == unix.CIFS_SUPER_MAGIC || kind == unix.SMB2_SUPER_MAGIC
}
